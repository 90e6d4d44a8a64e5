//! Parses query parameters and causal context headers.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use gramme_api::MAX_WAIT_MS;
use gramme_quorum::{GetOptions, PutOptions};
use gramme_runtime::requests::MAX_TIMEOUT;
use hyper::http::{HeaderMap, HeaderName, HeaderValue, Uri};
use percent_encoding::percent_decode_str;

use crate::error::HttpError;

pub(crate) const CONTEXT: HeaderName = HeaderName::from_static("x-gramme-context");
pub(crate) const SESSION: HeaderName = HeaderName::from_static("x-gramme-session");
pub(crate) const VCLOCK: HeaderName = HeaderName::from_static("x-riak-vclock");

/// The query parameters of a request. Unknown parameters are ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Params {
    pub(crate) get: GetOptions,
    pub(crate) put: PutOptions,
    /// Whether a write only changes the value's expiry.
    pub(crate) touch: bool,
    pub(crate) vtag: Option<String>,
    /// The time for which a read may wait for a change, in milliseconds.
    pub(crate) wait_ms: u32,
    /// The prefix of the keys to list, or of the key that the node generates.
    pub(crate) prefix: Vec<u8>,
    /// The key after which a page of a range query or backup begins.
    pub(crate) after: Option<Vec<u8>>,
    pub(crate) reverse: bool,
    pub(crate) limit: Option<u32>,
    /// The `keys` query parameter, which confirms a key listing and selects one JSON document (`true`) or a
    /// stream (`stream`).
    pub(crate) keys: Option<String>,
    pub(crate) buckets: Option<String>,
}

impl Params {
    pub(crate) fn parse(uri: &Uri) -> Result<Self, HttpError> {
        let mut params = Self {
            get: GetOptions::default(),
            put: PutOptions::default(),
            touch: false,
            vtag: None,
            wait_ms: 0,
            prefix: Vec::new(),
            after: None,
            reverse: false,
            limit: None,
            keys: None,
            buckets: None,
        };
        for (name, value) in pairs(uri) {
            match name {
                "prefix" => params.prefix = value,
                "after" => params.after = Some(value),
                // The operands of an index query can be any bytes.
                "eq" | "gt" | "gte" | "lt" | "lte" | "starts_with" | "group" => {}
                _ => params
                    .set(name, str::from_utf8(&value).map_err(|_| bad(name, "the value is not UTF-8"))?)?,
            }
        }
        Ok(params)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), HttpError> {
        let threshold = || value.parse().map_err(|error| bad(name, &format!("{error}")));
        match name {
            "r" => self.get.r = threshold()?,
            "pr" => self.get.pr = threshold()?,
            "w" => self.put.w = threshold()?,
            "pw" => self.put.pw = threshold()?,
            "dw" => self.put.dw = threshold()?,
            "timeout" => {
                self.get.timeout_ms = parse_timeout(value)?;
                self.put.timeout_ms = self.get.timeout_ms;
            }
            "wait" => self.wait_ms = parse_wait(value)?,
            "returnbody" => self.put.return_body = parse_bool(name, value)?,
            "touch" => self.touch = parse_bool(name, value)?,
            "sloppy" => {
                self.get.sloppy = Some(parse_bool(name, value)?);
                self.put.sloppy = self.get.sloppy;
            }
            "w_zones" => self.put.zones = parse_zones(name, value)?,
            "r_zones" => self.get.zones = parse_zones(name, value)?,
            "reverse" => self.reverse = parse_bool(name, value)?,
            "limit" => self.limit = Some(value.parse().map_err(|_| bad(name, "expected a number"))?),
            "vtag" => self.vtag = Some(value.to_owned()),
            "keys" => self.keys = Some(value.to_owned()),
            "buckets" => self.buckets = Some(value.to_owned()),
            // Riak's `notfound_ok` and `basic_quorum` are also ignored, because that behavior is not
            // configurable.
            _ => {}
        }
        Ok(())
    }
}

/// Returns the name and the decoded value of each query parameter.
pub(crate) fn pairs(uri: &Uri) -> impl Iterator<Item = (&str, Vec<u8>)> {
    uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()).map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        // HTML forms and most libraries encode a space as `+`.
        (name, percent_decode_str(&value.replace('+', " ")).collect())
    })
}

/// Checks that a request for a strict key has no quorum parameters. Ignoring them would suggest that they have
/// an effect.
pub(crate) fn reject_quorums(uri: &Uri) -> Result<(), HttpError> {
    const QUORUMS: [&str; 8] = ["r", "pr", "w", "pw", "dw", "sloppy", "r_zones", "w_zones"];
    let mut names = uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split('=').next());
    names.find(|name| QUORUMS.contains(name)).map_or(Ok(()), |name| {
        Err(bad(name, "a strict key always uses a synced majority of its owners; omit this parameter"))
    })
}

pub(crate) fn bad(name: &str, reason: &str) -> HttpError {
    HttpError::bad_request("bad-parameter", format!("{name}: {reason}"))
}

pub(crate) fn parse_bool(name: &str, value: &str) -> Result<bool, HttpError> {
    match value {
        "true" => Ok(true),
        "false" => Ok(false),
        _ => Err(bad(name, &format!("expected true or false, not '{value}'"))),
    }
}

fn parse_zones(name: &str, value: &str) -> Result<u8, HttpError> {
    value.parse().map_err(|_| bad(name, &format!("expected a number of zones, not '{value}'")))
}

fn parse_wait(value: &str) -> Result<u32, HttpError> {
    let parsed = value.parse().ok().filter(|millis| *millis <= MAX_WAIT_MS);
    parsed
        .ok_or_else(|| bad("wait", &format!("expected milliseconds from 0 to {MAX_WAIT_MS}, not '{value}'")))
}

fn parse_timeout(value: &str) -> Result<u32, HttpError> {
    let parsed = value.parse().ok().filter(|millis| (1..=MAX_TIMEOUT).contains(millis));
    parsed.ok_or_else(|| {
        bad("timeout", &format!("expected milliseconds from 1 to {MAX_TIMEOUT}, not '{value}'"))
    })
}

/// Returns a request's signed causal context from `X-Gramme-Context` or `X-Riak-Vclock`, or empty bytes if
/// neither header is set.
pub(crate) fn context(headers: &HeaderMap) -> Result<Bytes, HttpError> {
    let Some(value) = headers.get(CONTEXT).or_else(|| headers.get(VCLOCK)) else { return Ok(Bytes::new()) };
    decode_context(value)
}

/// Returns the causal contexts from the repeatable `X-Gramme-Session` header, whose versions the result of a
/// read must include or supersede.
pub(crate) fn session(headers: &HeaderMap) -> Result<Vec<Bytes>, HttpError> {
    headers.get_all(SESSION).iter().map(decode_context).collect()
}

/// Decodes the signed causal context in an HTTP header value from base64.
pub(crate) fn decode_context(value: &HeaderValue) -> Result<Bytes, HttpError> {
    let malformed = || HttpError::bad_request("context-malformed", "the context is not base64");
    let decoded = STANDARD.decode(value.as_bytes()).map_err(|_| malformed())?;
    if decoded.is_empty() {
        return Err(malformed());
    }
    Ok(decoded.into())
}

#[cfg(test)]
mod tests {
    use gramme_quorum::Quorum;

    use super::*;

    fn parse(query: &str) -> Result<Params, HttpError> {
        let uri = format!("/x?{query}").parse().expect("a URI");
        Params::parse(&uri)
    }

    #[test]
    fn strict_keys_reject_only_quorum_parameters() {
        let check = |query: &str| reject_quorums(&format!("/x?{query}").parse().expect("a URI"));
        assert!(check("timeout=5&returnbody=true&touch=true&prefix=r").is_ok());
        for query in
            ["r=1", "pr=1", "timeout=5&w=all", "pw=1", "dw=1", "sloppy=false", "r_zones=2", "w_zones"]
        {
            assert!(check(query).is_err(), "{query}");
        }
    }

    #[test]
    fn known_parameters_are_parsed_and_validated() {
        let params = parse(
            "r=1&w=all&dw=one&pw=2&timeout=70&returnbody=true&touch=true&sloppy=false&vtag=a%20b&w_zones=2&r_zones=3&x=y",
        );
        let params = params.expect("valid");
        let w = Quorum::All;
        let pw = Quorum::Count(2);
        let dw = Quorum::One;
        let sloppy = Some(false);
        let put = PutOptions {
            return_body: true,
            zones: 2,
            timeout_ms: 70,
            w,
            pw,
            dw,
            sloppy,
            start_by_ms: None,
            backdate_to_ms: None,
            may_share_token: false,
            test_next: false,
        };
        let get =
            GetOptions { r: Quorum::Count(1), timeout_ms: 70, sloppy, zones: 3, ..GetOptions::default() };
        assert_eq!((params.put, params.get), (put, get));
        assert_eq!((params.touch, params.vtag.as_deref()), (true, Some("a b")));
        for query in [
            "r=-1",
            "r=",
            "w_zones=some",
            "r_zones=-1",
            "w=many",
            "timeout=0",
            "timeout=soon",
            "wait=300001",
            "returnbody=yes",
            "sloppy=",
            "r=%ff",
        ] {
            assert!(parse(query).is_err(), "{query}");
        }
    }
}
