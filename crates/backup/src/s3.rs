//! Connects to an S3-compatible service, as the `AWS_*` environment variables specify.
//!
//! `object_store` signs and retries the requests, and obtains credentials. It sends them with `ureq`, like the rest of
//! the command line, so that the binary has one HTTP client, and needs no root certificates from the operating system.

use std::env;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use gramme_config::exit::{USAGE, exit_error};
use http_body_util::BodyExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::path::Path;
use object_store::{
    ClientConfigKey, ClientOptions, ObjectStore, ObjectStoreExt, PutPayload, PutResult, RetryConfig,
};
use parking_lot::Mutex;
use ureq::http::{Request, Response, StatusCode};
use ureq::tls::{PemItem, RootCerts, TlsConfig};

use crate::location::warn;

const ADVICE: &str = "\nCheck that the bucket exists, and the variables AWS_ACCESS_KEY_ID, \
    AWS_SECRET_ACCESS_KEY, AWS_REGION, AWS_ENDPOINT_URL and AWS_CA_BUNDLE";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The times without progress after which a request is repeated on another connection. A stalled upload times out about
/// three times, because the socket first accepts parts of a write.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum size of a response. The largest files are packs that end with a row of the maximum size.
const MAX_RESPONSE_BYTES: u64 = 256 << 20;

/// How long `object_store` retries a request once the service has responded to any request. It signs the request only once,
/// with credentials that may expire after five minutes.
const RETRY_TIMEOUT: Duration = Duration::from_secs(290);
/// The minimum time between two warnings about retries.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The codes of the temporary errors that S3 reports with the status 400 or 409.
const TEMPORARY_CODES: [&str; 9] = [
    "BadDigest",
    "ConditionalRequestConflict",
    "IncompleteBody",
    "KMS.ThrottlingException",
    "OperationAborted",
    "RequestTimeout",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
];

/// The clients of one bucket.
#[derive(Debug)]
pub(crate) struct Bucket {
    pub(crate) store: AmazonS3,
    /// The URL of the service, unless it is Amazon's.
    pub(crate) endpoint: Option<String>,
    store_with_checksums: AmazonS3,
    omits_checksums: AtomicBool,
    service: Arc<ServiceState>,
}

impl Bucket {
    /// Writes a file. Object Lock requires a checksum header, but some compatible services reject it.
    pub(crate) async fn put(&self, path: &Path, contents: PutPayload) -> object_store::Result<PutResult> {
        if self.omits_checksums.load(Ordering::Relaxed) {
            return self.store.put(path, contents).await;
        }
        let result = self.store_with_checksums.put(path, contents.clone()).await;
        if result.is_err()
            && self.service.has_rejected_request.load(Ordering::Relaxed)
            && let Ok(written) = self.store.put(path, contents).await
        {
            self.omits_checksums.store(true, Ordering::Relaxed);
            return Ok(written);
        }
        result
    }
}

/// Facts from the service's responses, which the errors of `object_store` do not expose.
#[derive(Debug, Default)]
struct ServiceState {
    has_sent_temporary_error: AtomicBool,
    /// Whether a request was invalid or not implemented, as opposed to forbidden.
    has_rejected_request: AtomicBool,
    last_warning: Mutex<Option<Instant>>,
}

impl ServiceState {
    fn warn_about_retry(&self, target: &str, error: &HttpError) {
        let mut last_warning = self.last_warning.lock();
        if last_warning.is_none_or(|time| time.elapsed() >= WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
            warn(&format!("{target}: {error}; retrying"));
        }
    }
}

/// Runs `request`, and runs it once more with current credentials if it has failed after all its retries.
pub(crate) async fn with_renewal<T, F>(request: impl Fn() -> F) -> object_store::Result<T>
where
    F: Future<Output = object_store::Result<T>>,
{
    let started_at = Instant::now();
    match request().await {
        Err(_) if started_at.elapsed() >= RETRY_TIMEOUT => request().await,
        result => result,
    }
}

/// Connects to a bucket, and checks that `prefix` can be listed.
///
/// A wrong setting is reported within seconds. Later requests outlast an outage, which would otherwise discard hours of work.
pub(crate) async fn connect(bucket: &str, prefix: &Path) -> anyhow::Result<Bucket> {
    if env::var_os("AWS_PROFILE").is_some() && env::var_os("AWS_ACCESS_KEY_ID").is_none() {
        let message = "AWS_PROFILE is not supported; set the variables that `aws configure export-credentials \
                       --format env` prints";
        return Err(exit_error(USAGE, message));
    }
    let service = Arc::new(ServiceState::default());
    let connector = Connector { roots: root_certificates()?, service: Arc::clone(&service) };
    // Files are deleted one at a time anyway, and some services lack bulk deletes.
    let builder = builder_from_environment()
        .with_bucket_name(bucket)
        .with_http_connector(connector)
        .with_disable_bulk_delete(true);
    let endpoint = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint]
        .iter()
        .find_map(|key| builder.get_config_value(key));
    let invalid = |error| exit_error(USAGE, format!("{error}{ADVICE}"));
    let mut listed = builder.clone().build().map_err(invalid)?.list_with_delimiter(Some(prefix)).await;

    let retry =
        RetryConfig { max_retries: usize::MAX, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
    let builder = builder.with_retry(retry);
    let store = builder.clone().build().map_err(invalid)?;
    if listed.is_err() && service.has_sent_temporary_error.load(Ordering::Relaxed) {
        listed = with_renewal(|| store.list_with_delimiter(Some(prefix))).await;
    }
    listed.map_err(|error| anyhow::anyhow!("cannot list s3://{bucket}/{prefix}: {error}{ADVICE}"))?;
    let store_with_checksums = builder.with_checksum_algorithm(Checksum::SHA256).build().map_err(invalid)?;
    Ok(Bucket { store, endpoint, store_with_checksums, omits_checksums: AtomicBool::new(false), service })
}

/// Like [`AmazonS3Builder::from_env`], but ignores the line ends and spaces that a file of variables can leave around a value.
fn builder_from_environment() -> AmazonS3Builder {
    let settings = env::vars_os().filter_map(|(name, value)| {
        let name = name.to_str().filter(|name| name.starts_with("AWS_"))?;
        Some((name.to_ascii_lowercase().parse().ok()?, gramme_text::trim(value.to_str()?).to_owned()))
    });
    settings.fold(AmazonS3Builder::new(), |builder, (key, value)| builder.with_config(key, value))
}

/// Returns the certificates in the file `AWS_CA_BUNDLE`, or the built-in ones if the variable is not set.
fn root_certificates() -> anyhow::Result<RootCerts> {
    let Some(path) = env::var_os("AWS_CA_BUNDLE").filter(|path| !path.is_empty()) else {
        return Ok(RootCerts::WebPki);
    };
    let invalid = |reason: String| exit_error(USAGE, format!("AWS_CA_BUNDLE={}: {reason}", path.display()));
    let text = gramme_text::read_credentials(path.as_ref()).map_err(|error| invalid(error.to_string()))?;
    let certificates = ureq::tls::parse_pem(text.as_bytes()).filter_map(|item| match item {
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
    service: Arc<ServiceState>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // The timeout is shorter for the instance metadata service, which most machines lack.
        let timeout = options.get_config_value(&ClientConfigKey::ConnectTimeout);
        let timeout = timeout.and_then(|text| humantime::parse_duration(&text).ok());
        let tls =
            TlsConfig::builder().unversioned_rustls_crypto_provider(gramme_transport::ring_provider().into());
        let config = ureq::Agent::config_builder()
            .timeout_connect(timeout.or(Some(CONNECT_TIMEOUT)))
            .timeout_per_read(Some(READ_TIMEOUT))
            .timeout_per_write(Some(WRITE_TIMEOUT))
            .http_status_as_error(false)
            .max_redirects(0)
            .tls_config(tls.root_certs(self.roots.clone()).build());
        Ok(HttpClient::new(Service { agent: config.build().into(), state: Arc::clone(&self.service) }))
    }
}

#[derive(Clone, Debug)]
struct Service {
    agent: ureq::Agent,
    state: Arc<ServiceState>,
}

impl Service {
    /// Sends a request once. A temporary error has the kind [`HttpErrorKind::Request`], which `object_store` retries.
    fn send(&self, request: Request<&[u8]>) -> Result<Response<Vec<u8>>, HttpError> {
        // Even an empty body would add a header that some services reject in a GET or DELETE.
        let response = match request.body().is_empty() && request.method() != "PUT" {
            true => self.agent.run(request.map(|_| ())),
            false => self.agent.run(request),
        };
        let (parts, mut body) = response.map_err(classify)?.into_parts();
        let body = body.with_config().limit(MAX_RESPONSE_BYTES).read_to_vec().map_err(classify)?;
        if is_temporary(parts.status, &body) {
            self.state.has_sent_temporary_error.store(true, Ordering::Relaxed);
            let message = format!("{}: {:.300}", parts.status, String::from_utf8_lossy(&body));
            return Err(HttpError::new(HttpErrorKind::Request, std::io::Error::other(message)));
        }
        if matches!(parts.status, StatusCode::BAD_REQUEST | StatusCode::NOT_IMPLEMENTED) {
            self.state.has_rejected_request.store(true, Ordering::Relaxed);
        }
        Ok(Response::from_parts(parts, body))
    }
}

#[async_trait::async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (parts, body) = request.into_parts();
        // The query can contain a credential.
        let target = format!("{} {}{}", parts.method, parts.uri.host().unwrap_or_default(), parts.uri.path());
        let body = body.collect().await?.to_bytes();
        let service = self.clone();
        let sent =
            tokio::task::spawn_blocking(move || service.send(Request::from_parts(parts, &body[..]))).await;
        let result = sent.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        if let Err(error) = &result
            && error.kind() == HttpErrorKind::Request
        {
            self.state.warn_about_retry(&target, error);
        }
        Ok(result?.map(Into::into))
    }
}

fn is_temporary(status: StatusCode, body: &[u8]) -> bool {
    match status {
        StatusCode::BAD_REQUEST | StatusCode::CONFLICT => {
            let body = String::from_utf8_lossy(body);
            TEMPORARY_CODES.iter().any(|code| body.contains(&format!("<Code>{code}</Code>")))
        }
        StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => true,
        StatusCode::NOT_IMPLEMENTED => false,
        _ => status.is_server_error(),
    }
}

/// Converts an error so that only temporary ones are retried. All requests of a backup can be repeated.
fn classify(error: ureq::Error) -> HttpError {
    let kind = match &error {
        ureq::Error::Io(_)
        | ureq::Error::Timeout(_)
        | ureq::Error::HostNotFound
        | ureq::Error::ConnectionFailed => HttpErrorKind::Request,
        _ => HttpErrorKind::Unknown,
    };
    HttpError::new(kind, error)
}
