//! The exit codes of the `gramme` binary.

use gramme_api::NodeTooOld;
use gramme_base::NewerFormatError;
use gramme_storage::raw::OpenError;

/// Exit code: the key, user or node does not exist.
pub const NOT_FOUND: u8 = 1;
/// Exit code: the arguments or settings are invalid.
pub const USAGE: u8 = 2;
/// Exit code: no node could be reached. Nothing was changed.
pub const UNREACHABLE: u8 = 3;
/// Exit code: the request was rejected, or a local error occurred. Nothing in the cluster was changed.
pub const REJECTED: u8 = 4;
/// Exit code: the cluster is unhealthy.
pub const UNHEALTHY: u8 = 5;
/// Exit code: the command may have taken effect, fully or in part.
pub const OUTCOME_UNKNOWN: u8 = 6;
/// Exit code: this release is too old for the cluster or its data. Running it again cannot succeed.
pub const TOO_OLD: u8 = 7;

/// An error that carries the exit code of the process.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ExitError {
    code: u8,
    message: String,
    is_unavailable: bool,
}

/// Creates an error that makes the process exit with `code`.
pub fn exit_error(code: u8, message: impl Into<String>) -> anyhow::Error {
    ExitError { code, message: message.into(), is_unavailable: false }.into()
}

/// Creates an error that makes the process exit with `code`, and for which [`is_unavailable`] is `true`.
pub fn unavailable_error(code: u8, message: impl Into<String>) -> anyhow::Error {
    ExitError { code, message: message.into(), is_unavailable: true }.into()
}

/// Returns `true` if a request failed because nodes were unreachable, overloaded or not ready. It may have been executed.
///
/// A command may retry only these errors. All others are permanent, and must end the command at once.
pub fn is_unavailable(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ExitError>().is_some_and(|exit| exit.is_unavailable)
}

/// Transforms the message of an error that carries a process exit code, keeping the code. Other errors are
/// returned unchanged.
pub fn map_message(error: anyhow::Error, map: impl FnOnce(&str) -> String) -> anyhow::Error {
    match error.downcast::<ExitError>() {
        Ok(exit) => ExitError { message: map(&exit.message), ..exit }.into(),
        Err(error) => error,
    }
}

/// Returns the process exit code for an error, which becomes "outcome unknown" if a failed command may
/// already have changed something.
///
/// Codes 1 to 4 guarantee that nothing was changed. They become [`OUTCOME_UNKNOWN`] if `may_have_written`
/// is `true`, which means that an earlier step of the command may have changed the cluster.
pub fn code(error: &anyhow::Error, may_have_written: bool) -> u8 {
    if error.chain().any(<dyn std::error::Error>::is::<NodeTooOld>)
        || error.is::<NewerFormatError>()
        || matches!(error.downcast_ref(), Some(OpenError::NewerFormat(_)))
    {
        return if may_have_written { OUTCOME_UNKNOWN } else { TOO_OLD };
    }
    match error.downcast_ref::<ExitError>().map_or(REJECTED, |exit| exit.code) {
        NOT_FOUND | USAGE | UNREACHABLE | REJECTED if may_have_written => OUTCOME_UNKNOWN,
        code => code,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_after_write_is_outcome_unknown() {
        let codes =
            |error: anyhow::Error| [false, true].map(|may_have_written| code(&error, may_have_written));
        assert_eq!(codes(exit_error(UNREACHABLE, "")), [UNREACHABLE, OUTCOME_UNKNOWN]);
        assert_eq!(codes(exit_error(USAGE, "")), [USAGE, OUTCOME_UNKNOWN]);
        assert_eq!(codes(exit_error(REJECTED, "")), [REJECTED, OUTCOME_UNKNOWN]);
        let newer = anyhow::Error::new(NewerFormatError::new("a file")).context("cannot start");
        assert_eq!(codes(newer), [TOO_OLD, OUTCOME_UNKNOWN]);
        assert_eq!(codes(anyhow::anyhow!("broken pipe")), [REJECTED, OUTCOME_UNKNOWN]);
        assert_eq!(codes(exit_error(UNHEALTHY, "")), [UNHEALTHY, UNHEALTHY]);
    }

    #[test]
    fn unsupported_cluster_version_has_own_code_and_names_both_versions() {
        use gramme_base::ClusterVersion;
        let cause = NodeTooOld { cluster: ClusterVersion(3), supported: ClusterVersion(2) };
        let error = anyhow::Error::new(cause).context("the node cannot start");
        assert_eq!(code(&error, false), TOO_OLD);
        let message = format!("{error:#}");
        assert!(message.contains("at version 3") && message.contains("only cluster version 2"), "{message}");
    }
}
