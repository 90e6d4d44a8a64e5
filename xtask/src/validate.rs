//! `cargo xtask validate`: checks files that other programs consume, with those programs' own validators.
//!
//! A test written here would only repeat our understanding of a format. The validators need several package
//! managers, and new security advisories can make an unchanged commit fail, so `.ci/run` does not run them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use crate::cluster::{path_parameter, run_on_demand};
use crate::run::{output, root, text};
use crate::tools::Tool;
use crate::{book, release};

const ACTIONLINT: Tool = Tool::Conda { program: "actionlint", package: "actionlint=1.7.12" };
const CARGO_DENY: Tool = Tool::Conda { program: "cargo-deny", package: "cargo-deny=0.19.0" };
const COMPOSE: Tool = Tool::Conda { program: "docker-compose", package: "docker-compose=5.5.1" };
const HELM: Tool = Tool::Conda { program: "helm", package: "kubernetes-helm=4.2.0" };
const KUBERNETES_VALIDATE: Tool =
    Tool::Python { program: "kubernetes-validate", requirements: &["kubernetes-validate==1.37.0"] };
const MDBOOK: Tool = Tool::Conda { program: "mdbook", package: "mdbook=0.5.2" };
const OPENAPI_VALIDATOR: Tool =
    Tool::Python { program: "openapi-spec-validator", requirements: &["openapi-spec-validator==0.9.0"] };
/// Older distributions have no separate package for this program.
const PROMTOOL: Tool = Tool::DebianUnpacked { program: "promtool", packages: &["promtool", "prometheus"] };
const SHELLCHECK: Tool = Tool::Conda { program: "shellcheck", package: "shellcheck=0.11.0" };
const SYSTEMD_ANALYZE: Tool = Tool::Debian { program: "systemd-analyze", package: "systemd" };
const ZIZMOR: Tool = Tool::Python { program: "zizmor", requirements: &["zizmor==1.33.1"] };

const COMPOSE_FILE: &str = "xtask/package/compose.yaml";
/// Two sets of chart values that together take both branches of every condition in the manifests.
const CHART_VALUES: [&str; 2] = [
    "image=gramme:test",
    "image=gramme:test,tls.secretName=tls,storage.class=fast,settings.GRAMME_LOG_LEVEL=debug,backup.location=s3://b/p,\
     backup.create=true,backup.serviceAccountName=backup,site.domain=north.example.com,site.annotations.scope=internal",
];
/// The oldest Kubernetes version that the chart supports, and the newest that the validator has a schema for.
const KUBERNETES_VERSIONS: [&str; 2] = ["1.30", "1.37"];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Skip the check for security advisories, which downloads their database
    #[arg(long)]
    offline: bool,
    /// Fail if `cargo xtask release` has not built Debian packages, instead of skipping lintian
    #[arg(long)]
    require_packages: bool,
}

/// A check that takes an empty directory for its temporary files.
type Validator = fn(&Path) -> anyhow::Result<()>;

/// Runs all validators, prints one line for each, and then reports every failure.
pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let advisories_skip = args.offline.then_some("--offline was given");
    let lintian_skip = (debian_packages().is_empty() && !args.require_packages)
        .then_some("there are no packages; run `cargo xtask release` first");
    let validators: [(&str, Validator, Option<&str>); 14] = [
        ("helm lint", lint_chart, None),
        ("helm template, kubernetes-validate", check_manifests, None),
        ("docker-compose config", |_| check(&COMPOSE, &["--file", COMPOSE_FILE, "config", "--quiet"]), None),
        ("systemd-analyze verify, security", verify_units, None),
        ("promtool check rules, test rules", check_alerts, None),
        ("promtool check metrics", check_metrics, None),
        ("actionlint", |_| check(&ACTIONLINT, &["-shellcheck", text(&SHELLCHECK.install()?)?]), None),
        ("shellcheck", check_scripts, None),
        ("zizmor", |_| check(&ZIZMOR, &["--offline", "--strict-collection", ".github"]), None),
        ("openapi-spec-validator", |_| check(&OPENAPI_VALIDATOR, &["crates/http/src/openapi.yaml"]), None),
        ("lintian", check_packages, lintian_skip),
        ("cargo-deny licenses, bans, sources", |_| deny(&["licenses", "bans", "sources"]), None),
        ("cargo-deny advisories", check_advisories, advisories_skip),
        ("mdbook build", build_book, None),
    ];
    let mut failures = Vec::new();
    for (name, validator, skip) in validators {
        if let Some(reason) = skip {
            println!("skipped  {name}: {reason}");
        } else if let Err(error) = validator(tempfile::tempdir()?.path()) {
            println!("FAILED   {name}");
            failures.push(format!("{name}: {error:#}"));
        } else {
            println!("passed   {name}");
        }
    }
    ensure!(failures.is_empty(), "these validators failed:\n\n{}", failures.join("\n\n"));
    Ok(())
}

/// Runs a command, and returns its standard output and standard error. If it fails, the error contains both.
fn capture(command: &mut Command) -> anyhow::Result<(String, String)> {
    let program = command.get_program().display().to_string();
    let done = command.output().with_context(|| format!("cannot start {program}"))?;
    let out = String::from_utf8_lossy(&done.stdout);
    let err = String::from_utf8_lossy(&done.stderr);
    ensure!(done.status.success(), "{program} failed ({}):\n{out}{err}", done.status);
    Ok((out.into_owned(), err.into_owned()))
}

/// Runs a tool in the workspace root, and fails with its output if it reports an error.
fn check(tool: &Tool, args: &[&str]) -> anyhow::Result<()> {
    capture(tool.command()?.args(args)).map(drop)
}

fn lint_chart(work: &Path) -> anyhow::Result<()> {
    let chart = release::assemble_chart(work)?;
    CHART_VALUES
        .iter()
        .try_for_each(|&values| check(&HELM, &["lint", "--strict", text(&chart)?, "--set", values]))
}

fn check_manifests(work: &Path) -> anyhow::Result<()> {
    let chart = release::assemble_chart(work)?;
    let manifests = work.join("manifests.yaml");
    for values in CHART_VALUES {
        let (rendered, _) =
            capture(HELM.command()?.args(["template", "store", text(&chart)?, "--set", values]))?;
        fs::write(&manifests, rendered)?;
        for version in KUBERNETES_VERSIONS {
            check(&KUBERNETES_VALIDATE, &["--strict", "-k", version, text(&manifests)?])?;
        }
    }
    // Helm reads the numbers in JSON and in values files as floats, and by default prints large ones with an exponent.
    let values = r#"{"image": "gramme:test", "site": {"domain": "north.test"}, "settings": {"GRAMME_MAX_VALUE_BYTES": 4194304}}"#;
    let (rendered, _) =
        capture(HELM.command()?.args(["template", "store", text(&chart)?, "--set-json", values]))?;
    ensure!(rendered.contains(r#"value: "4194304""#), "the chart changes a numeric setting:\n{rendered}");
    let addresses = ".svc:7098 $(GRAMME_NAME).north.test:7098\n";
    ensure!(rendered.contains(addresses), "the pods do not advertise both of their names:\n{rendered}");
    Ok(())
}

fn verify_units(work: &Path) -> anyhow::Result<()> {
    for name in ["gramme.service", "gramme-backup.service", "gramme-backup.timer"] {
        let unit = work.join(name);
        // systemd requires the unit's program to exist.
        let source = fs::read_to_string(root().join("xtask/package").join(name))?;
        fs::write(&unit, source.replace("/usr/bin/gramme", "/bin/true"))?;
        // With `--recursive-errors`, warnings such as an unknown key also cause a failure.
        check(&SYSTEMD_ANALYZE, &["verify", "--man=no", "--recursive-errors=no", text(&unit)?])?;
        if name.ends_with(".service") {
            // The threshold is the highest acceptable exposure, from 0 to 100.
            check(&SYSTEMD_ANALYZE, &["security", "--offline=true", "--threshold=20", text(&unit)?])?;
        }
    }
    Ok(())
}

fn check_alerts(_: &Path) -> anyhow::Result<()> {
    let rules = "xtask/package/alerts.yaml";
    let tests = "xtask/package/alerts-test.yaml";
    check(&PROMTOOL, &["check", "rules", rules])?;
    let source = fs::read_to_string(root().join(rules))?;
    let tested = fs::read_to_string(root().join(tests))?;
    for alert in source.lines().filter_map(|line| line.trim_start().strip_prefix("- alert: ")) {
        ensure!(tested.contains(alert), "{tests} has no test for {alert}");
    }
    check(&PROMTOOL, &["test", "rules", tests])
}

fn check_metrics(work: &Path) -> anyhow::Result<()> {
    let mut promtool = PROMTOOL.command()?;
    let metrics = work.join("metrics.txt");
    run_on_demand("metrics", &[path_parameter("OUTPUT", &metrics)?])?;
    capture(promtool.args(["check", "metrics"]).stdin(Stdio::from(fs::File::open(&metrics)?))).map(drop)
}

fn check_scripts(_: &Path) -> anyhow::Result<()> {
    let scripts = output("git", &["ls-files", ".ci", ".github/scripts", ":!*.toml"])?;
    let options = ["--external-sources", "--source-path=SCRIPTDIR"];
    check(&SHELLCHECK, &options.into_iter().chain(scripts.lines()).collect::<Vec<_>>())
}

/// Returns the Debian packages that the last `cargo xtask release` built.
fn debian_packages() -> Vec<PathBuf> {
    let files =
        fs::read_dir(release::artifacts_dir()).into_iter().flatten().flatten().map(|file| file.path());
    files.filter(|path| path.extension().is_some_and(|extension| extension == "deb")).collect()
}

fn check_packages(_: &Path) -> anyhow::Result<()> {
    let packages = debian_packages();
    ensure!(!packages.is_empty(), "there are no packages; run `cargo xtask release` first");
    packages.iter().try_for_each(|package| capture(&mut release::lintian(package)?).map(drop))
}

fn deny(checks: &[&str]) -> anyhow::Result<()> {
    check(&CARGO_DENY, &[&["--locked", "--workspace", "check"][..], checks].concat())
}

fn check_advisories(_: &Path) -> anyhow::Result<()> {
    deny(&["advisories"]).context("if this machine cannot download the advisory database, pass --offline")
}

fn build_book(work: &Path) -> anyhow::Result<()> {
    let mut mdbook = MDBOOK.command()?;
    let (_, log) = capture(mdbook.arg("build").arg(book::write_source()?).arg("--dest-dir").arg(work))?;
    // mdBook only warns about faults that hide text, such as an unclosed HTML tag.
    ensure!(!log.contains("WARN") && !log.contains("ERROR"), "{log}");
    Ok(())
}
