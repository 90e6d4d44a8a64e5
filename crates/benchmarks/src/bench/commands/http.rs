//! Sends the HTTP requests of a template.

use anyhow::{Context, ensure};
use gramme_testkit::http::{HttpClient, HttpResponse};

use super::definition::SEPARATOR;
use super::operation::Operation;

/// Sends requests of the form `METHOD PATH [HEADER:VALUE]... [BODY]`, one at a time. Fails if one has an error or siblings.
///
/// A body is `$value` or a JSON object without spaces. The header values `$context` and `$tag` are those of the first response.
pub(super) fn send(client: &HttpClient, template: &str, operation: Operation) -> anyhow::Result<()> {
    let mut first: Option<HttpResponse> = None;
    for request in template.split(SEPARATOR) {
        let mut words = request.split(' ');
        let method = words.next().unwrap_or_default();
        let path = operation.expand(words.next().unwrap_or_default());
        let received = |name: &str| {
            let value = first.as_ref().and_then(|response| response.header(name));
            value.with_context(|| format!("the first response has no header {name}"))
        };
        let mut headers = Vec::new();
        let mut body = String::new();
        for word in words {
            let is_json = word.starts_with('{');
            headers.push(match word.split_once(':').filter(|_| !is_json) {
                Some((name, "$context")) => (name, received("x-gramme-context")?),
                Some((name, "$tag")) => (name, received("etag")?),
                Some(header) => header,
                None => {
                    body = operation.expand(word);
                    ("content-type", if is_json { "application/json" } else { "text/plain" })
                }
            });
        }
        let response = client.send(method, &path, &headers, body.as_bytes())?;
        ensure!(
            matches!(response.status, 200..300 | 304),
            "{method} {path}: status {}: {}",
            response.status,
            String::from_utf8_lossy(&response.body)
        );
        first = first.or(Some(response));
    }
    Ok(())
}
