//! Connects to an S3-compatible service, as the `AWS_*` environment variables specify.
//!
//! `object_store` signs and retries the requests, and obtains credentials. It sends them with `ureq`, like the rest of
//! the command line, so that the binary has one HTTP client, and needs no root certificates from the operating system.

use std::env;
use std::time::Duration;

use gramme_config::exit::{USAGE, exit_error};
use http_body_util::BodyExt;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::path::Path;
use object_store::{ClientConfigKey, ClientOptions, ObjectStore, RetryConfig};
use ureq::tls::{PemItem, RootCerts, TlsConfig};

const ADVICE: &str = "\nCheck that the bucket exists, and the variables AWS_ACCESS_KEY_ID, \
    AWS_SECRET_ACCESS_KEY, AWS_REGION, AWS_ENDPOINT_URL and AWS_CA_BUNDLE";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit for the transfer of one file.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum size of a response. The largest files are packs that end with a row of the maximum size.
const MAX_RESPONSE_BYTES: u64 = 256 << 20;

/// How long a request is retried once the service has responded to another one.
const PATIENCE: Duration = Duration::from_secs(600);

/// Connects to a bucket, and checks that `prefix` can be listed.
///
/// A wrong setting is reported within seconds. Later requests outlast an outage, which would otherwise discard hours of work.
pub(crate) async fn connect(bucket: &str, prefix: &Path) -> anyhow::Result<AmazonS3> {
    if env::var_os("AWS_PROFILE").is_some() && env::var_os("AWS_ACCESS_KEY_ID").is_none() {
        let message = "AWS_PROFILE is not supported; set the variables that `aws configure export-credentials \
                       --format env` prints";
        return Err(exit_error(USAGE, message));
    }
    let connector = Connector { roots: root_certificates()? };
    let builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_http_connector(connector);
    let invalid = |error| exit_error(USAGE, format!("{error}{ADVICE}"));
    let listed = builder.clone().build().map_err(invalid)?.list_with_delimiter(Some(prefix)).await;
    listed.map_err(|error| anyhow::anyhow!("cannot list s3://{bucket}/{prefix}: {error}{ADVICE}"))?;
    let retry = RetryConfig { max_retries: usize::MAX, retry_timeout: PATIENCE, ..RetryConfig::default() };
    builder.with_retry(retry).build().map_err(invalid)
}

/// Returns the certificates in the file `AWS_CA_BUNDLE`, or the built-in ones if the variable is not set.
fn root_certificates() -> anyhow::Result<RootCerts> {
    let Some(path) = env::var_os("AWS_CA_BUNDLE").filter(|path| !path.is_empty()) else {
        return Ok(RootCerts::WebPki);
    };
    let invalid = |reason: String| exit_error(USAGE, format!("AWS_CA_BUNDLE={}: {reason}", path.display()));
    let text = std::fs::read(&path).map_err(|error| invalid(error.to_string()))?;
    let certificates = ureq::tls::parse_pem(&text).filter_map(|item| match item {
        Ok(PemItem::Certificate(certificate)) => Some(certificate),
        _ => None,
    });
    match &certificates.collect::<Vec<_>>()[..] {
        [] => Err(invalid("the file contains no certificate".to_owned())),
        certificates => Ok(RootCerts::new_with_certs(certificates)),
    }
}

#[derive(Debug)]
struct Connector {
    roots: RootCerts,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // The timeout is shorter for the instance metadata service, which most machines lack.
        let timeout = options.get_config_value(&ClientConfigKey::ConnectTimeout);
        let timeout = timeout.and_then(|text| humantime::parse_duration(&text).ok());
        let config = ureq::Agent::config_builder()
            .timeout_connect(timeout.or(Some(CONNECT_TIMEOUT)))
            .timeout_recv_response(Some(RESPONSE_TIMEOUT))
            .timeout_global(Some(REQUEST_TIMEOUT))
            .http_status_as_error(false)
            .max_redirects(0)
            .tls_config(TlsConfig::builder().root_certs(self.roots.clone()).build());
        Ok(HttpClient::new(Service(config.build().into())))
    }
}

#[derive(Debug)]
struct Service(ureq::Agent);

#[async_trait::async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (agent, (parts, body)) = (self.0.clone(), request.into_parts());
        let body = body.collect().await?.to_bytes();
        let send = move || {
            let request = ureq::http::Request::from_parts(parts, ());
            // Even an empty body would add a header that some services reject in a GET or DELETE.
            let response = match body.is_empty() && request.method() != "PUT" {
                true => agent.run(request)?,
                false => agent.run(request.map(|()| &body[..]))?,
            };
            let (parts, mut body) = response.into_parts();
            let body = body.with_config().limit(MAX_RESPONSE_BYTES).read_to_vec()?;
            Ok(HttpResponse::from_parts(parts, body.into()))
        };
        let sent = tokio::task::spawn_blocking(send).await;
        sent.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?.map_err(classify)
    }
}

/// Converts an error so that only temporary ones are retried. All requests of a backup can be repeated.
fn classify(error: ureq::Error) -> HttpError {
    let kind = match &error {
        // This is how a rejected certificate is reported.
        ureq::Error::Io(cause) if cause.kind() == std::io::ErrorKind::InvalidData => HttpErrorKind::Unknown,
        ureq::Error::Io(_)
        | ureq::Error::Timeout(_)
        | ureq::Error::HostNotFound
        | ureq::Error::ConnectionFailed => HttpErrorKind::Request,
        _ => HttpErrorKind::Unknown,
    };
    HttpError::new(kind, error)
}
