//! Detects unknown `GRAMME_*` environment variables.
//!
//! A misspelled variable has no effect, so the node would silently use a default. An unknown variable is not an error,
//! because a node shares its environment with other tools.

use std::collections::BTreeSet;
use std::fmt;

use crate::config::setting_names;
use crate::network_partition::{DEV_PARENT_ENV, PATH_ENV};
use crate::ports::PORT_RANGE_ENV;
use crate::version::TEST_NEXT_VERSION_ENV;

const PREFIX: &str = "GRAMME_";
/// The names of the environment variables that the command-line client and `gramme dev` read.
const CLI_VARIABLES: [&str; 8] = [
    "GRAMME_ENDPOINT",
    "GRAMME_CACERT",
    "GRAMME_SECRET",
    "GRAMME_REDIS_PASSWORD",
    "GRAMME_DEV_LISTEN",
    PORT_RANGE_ENV,
    DEV_PARENT_ENV,
    PATH_ENV,
];

/// A `GRAMME_*` variable that Gramme does not read. It displays as a warning.
///
/// The value is not stored, because it may be a secret.
#[derive(Debug)]
pub struct UnknownVariable {
    name: String,
    suggestion: Option<&'static str>,
}

impl fmt::Display for UnknownVariable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ignoring the unknown environment variable {}", self.name.escape_debug())?;
        match self.suggestion {
            Some(setting) => write!(f, "; did you mean {PREFIX}{}?", setting.to_uppercase()),
            None => Ok(()),
        }
    }
}

/// Returns the unknown `GRAMME_*` variables of this process, sorted by name.
pub fn unknown_variables() -> Vec<UnknownVariable> {
    find_unknown(&std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned()).collect())
}

fn find_unknown(names: &BTreeSet<String>) -> Vec<UnknownVariable> {
    let check = |name: &String| {
        let key = name.strip_prefix(PREFIX)?;
        let is_known = setting_names().any(|setting| setting.to_uppercase() == key)
            || CLI_VARIABLES.contains(&name.as_str())
            || cfg!(debug_assertions) && name == TEST_NEXT_VERSION_ENV
            || is_kubernetes_service_variable(name, names);
        (!is_known)
            .then(|| UnknownVariable { name: name.clone(), suggestion: closest_setting(&key.to_lowercase()) })
    };
    names.iter().filter_map(check).collect()
}

/// Returns `true` if Kubernetes injected the variable for a Service, such as one named `gramme` or `gramme-http`.
///
/// For each Service, Kubernetes sets `<NAME>_SERVICE_HOST` and variables that start with `<NAME>_SERVICE_PORT` or
/// `<NAME>_PORT`.
fn is_kubernetes_service_variable(name: &str, names: &BTreeSet<String>) -> bool {
    let services = names.iter().filter_map(|name| name.strip_suffix("_SERVICE_HOST"));
    services.filter_map(|service| name.strip_prefix(service)).any(|suffix| {
        suffix == "_SERVICE_HOST" || suffix.starts_with("_SERVICE_PORT") || suffix.starts_with("_PORT")
    })
}

/// Suggests a setting for an unknown name: the first that extends `key` by whole words, or else the closest
/// if `key` looks like a typo.
fn closest_setting(key: &str) -> Option<&'static str> {
    let extends_key = |setting: &&str| setting.strip_prefix(key).is_some_and(|rest| rest.starts_with('_'));
    setting_names().find(extends_key).or_else(|| {
        let (distance, setting) =
            setting_names().map(|setting| (strsim::osa_distance(key, setting), setting)).min()?;
        (distance <= key.len() / 3).then_some(setting)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(names: &[&str]) -> Vec<String> {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        find_unknown(&names).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn known_and_unrelated_variables_cause_no_warning() {
        assert_eq!(warnings(&["PATH", "GRAMMEX", "GRAMME_HTTP_ADDR", "GRAMME_SEEDS"]), [""; 0]);
        assert_eq!(warnings(&CLI_VARIABLES), [""; 0]);
    }

    #[test]
    fn warning_suggests_closest_setting() {
        for (name, expected) in [
            ("GRAMME_DATADIR", "GRAMME_DATA_DIR"),
            ("GRAMME_NMAE", "GRAMME_NAME"),
            ("GRAMME_engine", "GRAMME_ENGINE"),
            ("GRAMME_HTTP", "GRAMME_HTTP_ADDR"),
            ("GRAMME_LOG", "GRAMME_LOG_LEVEL"),
        ] {
            let warning =
                format!("ignoring the unknown environment variable {name}; did you mean {expected}?");
            assert_eq!(warnings(&[name]), [warning]);
        }
    }

    #[test]
    fn warning_has_no_suggestion_without_similar_setting() {
        assert_eq!(warnings(&["GRAMME_COLOR"]), ["ignoring the unknown environment variable GRAMME_COLOR"]);
    }

    #[test]
    fn kubernetes_service_variables_cause_no_warning() {
        let injected = [
            "GRAMME_SERVICE_HOST",
            "GRAMME_SERVICE_PORT",
            "GRAMME_SERVICE_PORT_HTTP",
            "GRAMME_PORT",
            "GRAMME_PORT_8098_TCP",
            "GRAMME_PORT_7098_UDP_ADDR",
            "GRAMME_HTTP_SERVICE_HOST",
            "GRAMME_HTTP_PORT",
        ];
        assert_eq!(warnings(&injected), [""; 0]);
        assert_eq!(warnings(&["GRAMME_SERVICE_HOST", "GRAMME_HTTP_PORT"]).len(), 1, "no such Service");
    }
}
