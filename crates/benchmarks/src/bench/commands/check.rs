//! Checks that every command that a node supports has a load, and that every load works.

use anyhow::{Context, ensure};
use gramme_testkit::redis::RawClient;

use super::definition::{Action, Load};
use super::loads::{self, UNTIMED};
use super::runner::{Runner, prepare};
use super::schedule::{Case, Form, Schedule};
use crate::bench::servers::Cluster;

pub(super) fn run(cluster: &Cluster, loads: &[&'static Load]) -> anyhow::Result<()> {
    let supported = RawClient::connect(cluster.addresses()[0])?.strings("COMMAND LIST")?;
    check_coverage(&supported)?;
    let schedule = Schedule::new(Form::Check, None);
    let mut errors = Vec::new();
    for stage in schedule.stages(loads) {
        prepare(cluster, &stage)?;
        for case in stage.cached {
            errors.extend(run_case(cluster, case, schedule).err().map(|error| format!("{case}: {error:#}")));
        }
    }
    ensure!(errors.is_empty(), "these loads failed:\n  {}", errors.join("\n  "));
    println!("{} loads work, and all {} commands are covered", loads.len(), supported.len());
    Ok(())
}

/// Runs all slices of a case. They use the same keys, so the second one fails if the first has not restored them.
fn run_case(cluster: &Cluster, case: Case, schedule: Schedule) -> anyhow::Result<()> {
    let mut runner = Runner::connect(cluster, case).context("cannot connect")?;
    for _ in 0..=schedule.rounds {
        let sent = runner.send(schedule.slice)?;
        runner.restore(&sent)?;
    }
    Ok(())
}

/// Fails unless each of the `supported` commands is either timed by a load or listed in [`UNTIMED`].
fn check_coverage(supported: &[String]) -> anyhow::Result<()> {
    ensure!(!supported.is_empty(), "the node lists no commands");
    let actions = loads::all().map(|load| load.traffic.action).filter(|action| action.is_redis());
    let timed: Vec<&str> = actions.flat_map(Action::commands).collect();
    let mut errors = Vec::new();
    for name in supported.iter().map(|name| name.to_uppercase()) {
        let exemption = UNTIMED.iter().find(|exemption| exemption.command == name);
        match (timed.contains(&name.as_str()), exemption) {
            (false, None) => errors.push(format!("{name} has no load")),
            (true, Some(exemption)) => {
                errors.push(format!(
                    "{name} has a load, but is listed as untimed because {}",
                    exemption.reason
                ));
            }
            (true, None) | (false, Some(_)) => {}
        }
    }
    ensure!(
        errors.is_empty(),
        "update crates/benchmarks/src/bench/commands/loads:\n  {}",
        errors.join("\n  ")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_without_load_fails_check() {
        check_coverage(&["get", "asking"].map(str::to_owned)).unwrap();
        let error = check_coverage(&["get", "lpush"].map(str::to_owned)).unwrap_err();
        assert!(error.to_string().ends_with("LPUSH has no load"), "{error}");
    }
}
