//! Health checks and their stable codes and severities.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A finding about the cluster's health, with a severity, a stable code and a message, as reported by
/// `gramme status` and the console.
///
/// A check is displayed as `SEVERITY code: message`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    pub severity: Severity,
    pub code: CheckCode,
    /// A description of the health check's finding, for operators. Unlike the code, the message can change
    /// between releases.
    pub message: String,
}

impl HealthCheck {
    /// Creates a health check finding with the given code and message, deriving its severity from the code.
    pub(crate) const fn new(code: CheckCode, message: String) -> Self {
        Self { severity: code.severity(), code, message }
    }

    /// Returns a health check's severity and code as text, for example `ERROR node-down`.
    pub fn label(&self) -> String {
        format!("{} {}", self.severity.to_string().to_uppercase(), self.code)
    }
}

impl fmt::Display for HealthCheck {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.label(), self.message)
    }
}

/// The severity of a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The severity of a health check that makes the cluster unhealthy.
    Error,
    /// The severity of a health check whose condition will become an error unless an operator acts.
    Warning,
    /// The severity of a health check that only describes background activity or gives advice.
    Info,
}

impl fmt::Display for Severity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

/// Defines `CheckCode` from a list of codes and their severities.
macro_rules! check_codes {
    ($($code:ident => $severity:ident,)*) => {
        /// The stable identifier of a health check. `docs/troubleshooting.md` describes each code.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum CheckCode {
            $($code,)*
            /// A health check code that was added in a later release. Nodes never send this value.
            #[serde(other)]
            Unknown,
        }

        impl CheckCode {
            /// The codes that a node can report.
            pub const ALL: &[Self] = &[$(Self::$code),*];

            /// Returns the severity of the health checks with this code.
            pub const fn severity(self) -> Severity {
                match self {
                    $(Self::$code => Severity::$severity,)*
                    Self::Unknown => Severity::Error,
                }
            }
        }
    };
}

check_codes! {
    IdentityConflict => Error,
    SplitBrain => Error,
    RescueMode => Error,
    QuorumUnavailable => Error,
    QuorumExceedsReplicas => Error,
    RedisPortClosed => Error,
    CertificateExpired => Error,
    NoMajority => Error,
    NodeDown => Error,
    NodesIneligible => Error,
    PartitionsRecovering => Error,
    RepairPending => Error,
    DiskLow => Error,
    DiskFull => Error,
    ClockSkew => Error,
    NodeUnresponsive => Error,
    NoRedundancy => Error,
    SingleReplicaPartitions => Error,
    NotSafeToStop => Error,
    NodeDegraded => Warning,
    LinkDown => Warning,
    SiteBehind => Warning,
    TooFewReplicas => Warning,
    CertificateExpiring => Warning,
    DiskFillingUp => Warning,
    ClockOffset => Warning,
    SecretExpiring => Warning,
    SecretExpired => Warning,
    SharedSecret => Warning,
    GcFallingBehind => Warning,
    LargeCollection => Warning,
    BackupOverdue => Warning,
    IndexBuildBlocked => Warning,
    LowReplicationFactor => Info,
    LargeKeyGroup => Info,
    DuplicateNodeName => Info,
    MixedVersions => Info,
    UpgradePending => Info,
    TransfersInProgress => Info,
    TransfersPaused => Info,
    ReceivingData => Info,
    IndexBuilding => Info,
    NodeUnassigned => Info,
    UnassignedNodeDown => Info,
    GcBlocked => Info,
    BackgroundThrottled => Info,
    ScrubInProgress => Info,
    HintsPending => Info,
    AntiEntropyInProgress => Info,
}

impl fmt::Display for CheckCode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_is_documented() {
        let page = include_str!("../../../docs/troubleshooting.md");
        let openapi = include_str!("../../http/src/openapi.yaml");
        for code in CheckCode::ALL {
            let row = format!("| `{code}` | {} |", code.severity());
            assert!(page.contains(&row), "docs/troubleshooting.md needs a row that starts with {row}");
            assert!(openapi.contains(&format!("- {code}\n")), "openapi.yaml does not list {code}");
        }
    }

    #[test]
    fn alerts_name_only_existing_codes() {
        let alerts = include_str!("../../../xtask/package/alerts.yaml");
        let matchers = ["code=\"", "code!=\"", "code=~\"", "code!~\""];
        let patterns = matchers.into_iter().flat_map(|matcher| alerts.split(matcher).skip(1));
        for name in patterns.filter_map(|rest| rest.split('"').next()).flat_map(|names| names.split('|')) {
            assert!(CheckCode::ALL.iter().any(|code| code.to_string() == name), "there is no check {name}");
        }
    }

    #[test]
    fn display_starts_with_severity_and_code() {
        let check = HealthCheck::new(CheckCode::NodeDown, "n4 is unreachable".to_owned());
        assert_eq!(check.to_string(), "ERROR node-down: n4 is unreachable");
    }

    #[test]
    fn unknown_code_keeps_severity_and_message() {
        let json = r#"{"severity": "warning", "code": "added-later", "message": "text"}"#;
        let check: HealthCheck = serde_json::from_str(json).expect("a valid check");
        assert_eq!(check.to_string(), "WARNING unknown: text");
    }
}
