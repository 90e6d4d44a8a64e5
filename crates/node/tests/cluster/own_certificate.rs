//! Tests a node that presents a certificate from another CA to its clients.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use gramme_testkit::ports::free_port;
use gramme_testkit::processes::log_tails;
use gramme_testkit::programs::gramme;
use gramme_testkit::{TestCluster, supervise, wait_for};
use xtask::run::{ChildGuard, output, require_packages, succeeds, text};

/// A shell script that creates a CA in the directory `$0`, and a certificate that expires in three days.
///
/// The certificate names no address of the node, and its file does not include the CA certificate.
const ISSUE_SCRIPT: &str = "cd \"$0\" && new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes' && \
    $new -subj /CN=company -keyout company.key -out company.pem && \
    $new -subj /CN=store -keyout tls.key -out tls.pem -CA company.pem -CAkey company.key -days 3 \
    -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:store.example";

#[test]
fn clients_receive_the_configured_certificate() -> anyhow::Result<()> {
    supervise!();
    let temporary = tempfile::tempdir()?;
    let directory = temporary.path();
    require_packages("OpenSSL", &["openssl"], || succeeds("openssl", &["version"]))?;
    output("sh", &["-c", ISSUE_SCRIPT, text(directory)?])?;
    // Kubernetes mounts a Secret with this mode if the pod has an `fsGroup`.
    fs::set_permissions(directory.join("tls.key"), Permissions::from_mode(0o440))?;
    let address = || anyhow::Ok(format!("127.0.0.1:{}", free_port()?));
    let http = address()?;
    let redis = address()?;
    let quic = address()?;
    let config = directory.join("gramme.toml");
    let log = directory.join("log");
    let settings = format!(
        "name = 'n1'\nhttp_addr = '{http}'\nredis_addr = '{redis}'\nquic_addr = '{quic}'\nhttp_tls = true\n\
         redis_tls = true\ntls_cert_file = 'tls.pem'\ntls_key_file = 'tls.key'\n"
    );
    fs::write(&config, settings)?;
    let program = text(gramme())?;
    let config = text(&config)?;
    let gramme = |args: &[&str]| output(program, &[args, &["--config", config]].concat());
    gramme(&["init"])?;
    let node =
        Command::new(program).args(["node", "--config", config]).stderr(File::create(&log)?).spawn()?;
    let _node = ChildGuard(node);
    wait_for("the node is ready", || gramme(&["status", "--ready"]).is_ok())
        .with_context(|| log_tails([log.clone()].into_iter()))?;

    let company = directory.join("company.pem");
    let cluster = directory.join("ca.pem");
    let secret = gramme(&["user", "add", "ada", "--role", "admin"])?;
    let other = TestCluster::builder(1).plaintext().start()?;
    let url = format!("redis://{}/0", other.redis(0));
    for args in [
        &["import", "--from", url.as_str()][..],
        &["export", "--to", url.as_str(), "--cacert", text(&company)?],
    ] {
        let copy = Command::new(program)
            .args(args)
            .args(["--config", config])
            .env("GRAMME_SECRET", secret.trim())
            .output()?;
        ensure!(copy.status.success(), "{args:?}: {}", String::from_utf8_lossy(&copy.stderr));
    }
    gramme(&["user", "add", "bob", "--role", "admin", "--cacert", text(&company)?])?;
    for address in [&http, &redis] {
        ensure!(is_verified(address, "store.example", &company)?, "{address} does not present tls.pem");
    }
    ensure!(
        is_verified(&http, "node.gramme", &cluster)?,
        "a browser would reject the node's own certificate"
    );
    wait_for("the log warns that tls.pem lacks the node's address", || {
        fs::read_to_string(&log).is_ok_and(|log| log.contains("tls.pem is not valid for that host"))
    })?;
    let ask = "printf 'AUTH %s\\r\\nSENTINEL get-master-addr-by-name any\\r\\nQUIT\\r\\n' $1 | \
        openssl s_client -quiet -connect $0 -servername store.example";
    let master = output("sh", &["-c", ask, &redis, secret.trim()])?;
    ensure!(master.contains("store.example"), "the master has an address that tls.pem lacks: {master}");
    ensure!(gramme(&["certificate", "show"])?.contains("tls.pem"), "`certificate show` omits tls.pem");
    wait_for("the status warns that tls.pem expires", || {
        let status = Command::new(program).args(["status", "--config", config]).output();
        status.is_ok_and(|status| String::from_utf8_lossy(&status.stdout).contains("tls_cert_file"))
    })
}

/// Returns `true` if a client that offers a browser's signature algorithms can verify `address` as `name`.
pub(crate) fn is_verified(address: &str, name: &str, ca: &Path) -> anyhow::Result<bool> {
    let connect =
        ["s_client", "-connect", address, "-servername", name, "-sigalgs", "ECDSA+SHA256:RSA-PSS+SHA256"];
    let verify = ["-verify_return_error", "-verify_hostname", name, "-CAfile", text(ca)?];
    Ok(succeeds("openssl", &[&connect[..], &verify].concat()))
}
