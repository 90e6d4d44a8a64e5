//! Tests that expensive clients do not make a node suspect, although its worker thread also serves them.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::ensure;
use gramme_testkit::redis::RawClient;
use gramme_testkit::{TestCluster, WAIT_TIMEOUT, supervise, wait_for};

const HANDSHAKES: usize = 500;
const READERS: usize = 50;
const READS_PER_READER: usize = 2;
const SCANS_PER_BLOCK: usize = 900;
/// The number of members, and the size of each in bytes, in the set that the readers request.
const SET_SIZE: (usize, usize) = (500, 1_000);

#[test]
fn expensive_clients_do_not_make_a_node_suspect() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::builder(2).setting("worker_threads", 1).start()?;
    let members: Vec<_> = (0..SET_SIZE.0).map(|at| format!("{at:0width$}", width = SET_SIZE.1)).collect();
    let add = format!("SADD large {}", members.join(" "));
    wait_for("the node stores the set", || {
        RawClient::connect(cluster.redis(0)).and_then(|mut client| client.expect(&add, ":")).is_ok()
    })?;
    let peer_log = || std::fs::read_to_string(cluster.log(1));
    let logged_before = peer_log()?.len();

    // Connect first, so that all requests become ready at about the same time.
    let http = cluster.address(0);
    let mut handshakes = (0..HANDSHAKES).map(|_| TcpStream::connect(http)).collect::<Result<Vec<_>, _>>()?;
    let mut readers =
        (0..READERS).map(|_| RawClient::connect(cluster.redis(0))).collect::<Result<Vec<_>, _>>()?;
    let hello = client_hello();
    handshakes.iter_mut().try_for_each(|stream| stream.write_all(&hello))?;
    let commands = "SMEMBERS large\n".repeat(READS_PER_READER);
    readers.iter_mut().try_for_each(|reader| reader.send(&commands))?;
    for reader in &mut readers {
        for _ in 0..READS_PER_READER {
            let reply = reader.reply()?;
            ensure!(reply.starts_with(['*', '-']), "unexpected reply: {reply:.200}");
        }
    }
    // A backtracking matcher would compare this pattern at every position of every member.
    let options = format!("MATCH *{}x COUNT {}", "0".repeat(250), SET_SIZE.0);
    for _ in 0..2 {
        ensure!(readers[0].scan("SSCAN large", &options)?.is_empty(), "a member matches the pattern");
    }
    // The reads of a block share one get, and each compiles its pattern even if the key is absent.
    let scans = format!("SSCAN absent 0 MATCH {}\n", "?".repeat(4_096)).repeat(SCANS_PER_BLOCK);
    let expected = format!("+OK|{}*{SCANS_PER_BLOCK}|*2|$1|0|*0|", "+QUEUED|".repeat(SCANS_PER_BLOCK));
    readers[0].expect(&format!("MULTI\n{scans}EXEC"), &expected)?;
    for stream in &mut handshakes {
        let mut record_type = [0];
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.read_exact(&mut record_type)?;
        ensure!(record_type == hello[..1], "the node did not continue the TLS handshake");
    }
    let logged = peer_log()?.split_off(logged_before);
    ensure!(!logged.contains("not responding"), "the clients made the node suspect: {logged}");
    Ok(())
}

/// Returns a TLS 1.3 `ClientHello`, to which a server responds with a key exchange and a signature.
fn client_hello() -> Vec<u8> {
    let with_length = |body: &[u8]| [&(body.len() as u16).to_be_bytes()[..], body].concat();
    let extensions: [&[u8]; 5] = [
        // The version: TLS 1.3.
        &[0, 43, 0, 3, 2, 3, 4],
        // The group: X25519.
        &[0, 10, 0, 4, 0, 2, 0, 29],
        // The signature schemes: ECDSA with P-256, and Ed25519.
        &[0, 13, 0, 6, 0, 4, 4, 3, 8, 7],
        // The key share, followed by its public key.
        &[0, 51, 0, 38, 0, 36, 0, 29, 0, 32],
        &[9; 32],
    ];
    // The legacy version, the random bytes, no session ID, AES-128-GCM, and no compression.
    let fields =
        [&[3_u8, 3][..], &[7; 32], &[0, 0, 2, 0x13, 1, 1, 0], &with_length(&extensions.concat())].concat();
    let message = [&[1_u8, 0][..], &with_length(&fields)].concat();
    [&[0x16_u8, 3, 1][..], &with_length(&message)].concat()
}
