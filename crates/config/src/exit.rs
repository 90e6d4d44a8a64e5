//! Exit codes: 0 done, 1 not found, 2 usage, 3 no node reachable, 4 refused or outcome unknown, 5 the cluster is not well.

/// The key or node does not exist.
pub const NOT_FOUND: u8 = 1;
/// The arguments or settings are wrong.
pub const USAGE: u8 = 2;
/// No node could be reached.
pub const UNREACHABLE: u8 = 3;
/// The request was refused, its outcome is unknown, or any other error.
pub const REJECTED: u8 = 4;

/// The cluster is not well.
pub const UNHEALTHY: u8 = 5;

/// An error with the process's exit code.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ExitError {
    code: u8,
    message: String,
}

/// An error that ends the process with `code`.
pub fn exit_error(code: u8, message: impl Into<String>) -> anyhow::Error {
    ExitError { code, message: message.into() }.into()
}

/// The same error with another text.
pub fn map_message(error: anyhow::Error, map: impl FnOnce(&str) -> String) -> anyhow::Error {
    match error.downcast::<ExitError>() {
        Ok(ExitError { code, message }) => exit_error(code, map(&message)),
        Err(error) => error,
    }
}

/// Returns the exit code for an error.
pub fn code(error: &anyhow::Error) -> u8 {
    error.downcast_ref::<ExitError>().map_or(REJECTED, |exit| exit.code)
}
