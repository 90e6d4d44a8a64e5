//! Parses and formats the `X-Gramme-Expires` header, which sets when a value expires.

use std::time::{Duration, SystemTime};

use gramme_object::Expiry;
use gramme_object::limits::MAX_EXPIRY_MS;
use hyper::http::{HeaderMap, HeaderName};

use crate::error::HttpError;

pub(crate) const EXPIRES: HeaderName = HeaderName::from_static("x-gramme-expires");

/// Parses the expiry requested by a write: a number of seconds from now, a date, or `never`.
pub(crate) fn expiry(headers: &HeaderMap) -> Result<Expiry, HttpError> {
    let mut values = headers.get_all(EXPIRES).iter();
    let Some(value) = values.next() else { return Ok(Expiry::BucketDefault) };
    let parsed = value.to_str().ok().filter(|_| values.next().is_none()).and_then(parse);
    parsed.ok_or_else(|| {
        let expected = "expected one value: seconds from now (at least 1), a time such as 2030-01-31T12:00:00Z or \
                      Thu, 31 Jan 2030 12:00:00 GMT, or never";
        HttpError::bad_request("bad-header", format!("{EXPIRES}: {expected}"))
    })
}

fn parse(text: &str) -> Option<Expiry> {
    if text == "never" {
        return Some(Expiry::Never);
    }
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        let seconds: u64 = text.parse().ok().filter(|seconds| *seconds > 0)?;
        return Some(Expiry::After(seconds.saturating_mul(1_000)));
    }
    let date = httpdate::parse_http_date(text).ok().or_else(|| humantime::parse_rfc3339(text).ok())?;
    let since = date.duration_since(SystemTime::UNIX_EPOCH).ok()?;
    Some(Expiry::At(u64::try_from(since.as_millis()).ok()?))
}

/// Formats a Unix time in milliseconds as an HTTP date.
pub(crate) fn http_date(millis: u64) -> String {
    httpdate::fmt_http_date(SystemTime::UNIX_EPOCH + Duration::from_millis(millis.min(MAX_EXPIRY_MS)))
}

#[cfg(test)]
mod tests {
    use hyper::http::HeaderValue;

    use super::*;

    #[test]
    fn expires_header_parses_seconds_dates_and_never() {
        let read = |text: &str| {
            let headers = [(EXPIRES, HeaderValue::from_str(text).expect("a header"))].into_iter().collect();
            expiry(&headers).ok()
        };
        assert_eq!(read("60"), Some(Expiry::After(60_000)));
        assert_eq!(read("99999999999999999999"), None);
        assert_eq!(read("18446744073709551615"), Some(Expiry::After(u64::MAX)));
        assert_eq!(read("never"), Some(Expiry::Never));
        let instant = Some(Expiry::At(1_895_745_600_000));
        assert_eq!(read("2030-01-27T12:00:00Z"), instant);
        assert_eq!(read("Sun, 27 Jan 2030 12:00:00 GMT"), instant);
        assert_eq!(http_date(1_895_745_600_000), "Sun, 27 Jan 2030 12:00:00 GMT");
        assert_eq!(http_date(u64::MAX), "Fri, 31 Dec 9999 23:59:59 GMT");
        for invalid in ["", "0", "-1", "1.5", "soon", "Never", "1969-12-31T23:59:59Z", "2030-13-01T00:00:00Z"]
        {
            assert_eq!(read(invalid), None, "{invalid}");
        }
        let twice: HeaderMap = HeaderMap::from_iter([(EXPIRES, HeaderValue::from_static("1"))]);
        let mut twice = twice;
        twice.append(EXPIRES, HeaderValue::from_static("2"));
        assert!(expiry(&twice).is_err());
        assert_eq!(expiry(&HeaderMap::new()).ok(), Some(Expiry::BucketDefault));
    }
}
