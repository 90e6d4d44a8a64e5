//! Tests `gramme import` with files that other programs have written.

use anyhow::ensure;
use gramme_testkit::programs::text;
use gramme_testkit::{TestCluster, supervise};

use super::expect;

fn import(cluster: &TestCluster, contents: &[u8], code: i32, part: &str) -> anyhow::Result<String> {
    let file = cluster.state.path().join("lines.jsonl");
    std::fs::write(&file, contents)?;
    expect(cluster, &["import", &text(&file)], code, part)
}

#[test]
fn imported_values_are_exact() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let node = cluster.http(0);
    let value = r#"{"id": 12345678901234567890123,"amount":0.12345678901234567890}"#;
    let line =
        format!(r#"{{"bucket":"b","key":"k","value":{value},"headers":{{"Content-Encoding":"gzip"}}}}"#);
    import(&cluster, line.as_bytes(), 0, "1 keys written")?;
    let read = node.get("/buckets/b/keys/k")?.assert_body(value.as_bytes())?;
    read.assert_header("content-encoding", "gzip")?.assert_header("content-type", "application/json")?;

    let line = r#"{"bucket":"b","key":"é","value":"v","expires":"2099-01-31T12:00:00+01:00","headers_base64":{"x-riak-meta-a":"6Q=="}}"#;
    let windows = format!("\u{feff}{line}\r\n");
    import(
        &cluster,
        &Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes)),
        0,
        "1 keys written",
    )?;
    import(&cluster, windows.as_bytes(), 0, "1 unchanged")?;
    let exported = cluster.run(&["export"])?;
    for part in [r#""expires":"2099-01-31T11:00:00.000Z""#, r#""headers_base64":{"x-riak-meta-a":"6Q=="}"#] {
        ensure!(exported.contains(part), "{exported}");
    }
    import(&cluster, exported.as_bytes(), 0, "2 unchanged").map(drop)
}

#[test]
fn import_names_lines_that_it_cannot_copy() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let line = |key: &str, value: &str, micros: &str| {
        let modified = format!("2026-01-01T00:00:00.000{micros}Z");
        format!(r#"{{"type":"lww","bucket":"b","key":"{key}","value":"{value}","modified":"{modified}"}}"#)
            .into_bytes()
    };
    let lines = [
        line("a", "first", "001"),
        line("b", "later", "002"),
        line("b", "earlier", "001"),
        line("a", "again", "002"),
        b"{\"bucket\":\"c\",\"key\":\"k\",\"value\":\"caf\xe9\"}".to_vec(),
        br#"{"bucket":"c","key":"k","value":"v","expires":"\u001b[2J"}"#.to_vec(),
        line("c", "last", "001"),
    ];
    let printed = import(&cluster, &lines.join(&b'\n'), 6, "3 keys written")?;
    for part in
        ["b/a also occurs earlier", "line 4: ", "line 5: the text is not valid", "line 6: '\\u{1b}[2J'"]
    {
        ensure!(printed.contains(part), "{printed}");
    }
    cluster.http(0).get("/types/lww/buckets/b/keys/b")?.assert_body(b"later")?;
    expect(&cluster, &["import", "/dev/zero"], 4, "stopped at line 1").map(drop)
}
