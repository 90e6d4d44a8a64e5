//! Entry point of the fuzzer `fuzz/targets/http.rs`.

use hyper::http::{HeaderMap, HeaderName, HeaderValue, Uri};

use crate::{accept, etag, expires, params, path, props, render};

/// Runs the HTTP request parsers on `input`, interpreted as a request target followed by header lines.
pub fn request(input: &[u8]) {
    let mut lines = input.split(|byte| *byte == b'\n');
    if let Ok(uri) = Uri::try_from(lines.next().unwrap_or_default()) {
        let _ = path::parse(uri.path());
        let _ = params::Params::parse(&uri);
        let _ = gramme_index::IndexName::new("default", "b", "i")
            .map(|name| crate::indexes::parse_query(name, &uri));
    }
    let mut headers = HeaderMap::new();
    let pairs = lines.by_ref().take(16).filter_map(|line| {
        let at = line.iter().position(|byte| *byte == b':')?;
        Some((HeaderName::from_bytes(&line[..at]).ok()?, HeaderValue::from_bytes(&line[at + 1..]).ok()?))
    });
    for (name, value) in pairs {
        headers.append(name, value);
    }
    let _ = params::context(&headers);
    let _ = etag::precondition(&headers);
    let _ = expires::expiry(&headers);
    let _ = accept::weight(&headers, "text", "plain");
    let _ = render::stored_headers(&headers);
    props::fuzz(input);
}

#[cfg(test)]
mod tests {
    #[test]
    fn fuzz_corpus_causes_no_panic() {
        let corpus = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/corpus/http");
        for entry in std::fs::read_dir(corpus).expect("a corpus") {
            super::request(&std::fs::read(entry.expect("an entry").path()).expect("an input"));
        }
    }
}
