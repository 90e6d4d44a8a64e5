//! The direction in which commands move data, which orders the commits of a transaction on several keys.

use crate::Command;

/// The effect of some commands on the data of a key.
///
/// If keys are stored in the order of this enum, a failure can leave moved data in both keys, but not in neither.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flow {
    /// No command has succeeded, so nothing needs to be stored.
    #[default]
    None,
    In,
    InAndOut,
    Out,
    /// The commands affect only the expiry, or an absent key.
    Neither,
}

gramme_base::enums! { Flow { None = 0, In = 1, InAndOut = 2, Out = 3, Neither = 4 } }

impl Flow {
    /// Returns the flow of a command that succeeds on a key that `has_value` or not.
    pub(crate) fn of(command: &Command, has_value: bool) -> Self {
        let removal = if has_value { Self::Out } else { Self::Neither };
        let addition = |is_negative| if is_negative { Self::Out } else { Self::In };
        match command {
            Command::Set { .. } | Command::SetIfEqual { .. } => removal.and(Self::In),
            Command::Delete
            | Command::GetDel
            | Command::DeleteIfEqual(_)
            | Command::RemoveFields(_)
            | Command::RemoveMembers(_)
            | Command::PopMembers { .. }
            | Command::RemoveScores(_)
            | Command::RemoveScoreRange(_)
            | Command::PopScores { .. } => removal,
            Command::Increment { by, .. } => addition(*by < 0),
            Command::IncrementFloat { by, .. } => addition(by.starts_with(b"-")),
            Command::IncrementScore { by, .. } => addition(by.get() < 0.0),
            Command::SetFields(_)
            | Command::SetFieldIfAbsent(..)
            | Command::AddMembers(_)
            | Command::Append(_)
            | Command::SetRange { .. }
            | Command::SetScores { .. }
            | Command::WeighScores { .. }
            | Command::BitFields(_)
            | Command::AddToHyperLogLog(_)
            | Command::MergeHyperLogLog(_)
            | Command::MergeBitmap(_) => Self::In,
            Command::Expire { .. }
            | Command::GetEx(_)
            | Command::Script(_)
            | Command::Fold { .. }
            | Command::TestNext => Self::Neither,
        }
    }

    /// Returns the flow of two sets of commands together.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::None, flow) | (flow, Self::None) | (Self::Neither, flow) | (flow, Self::Neither) => flow,
            _ if self == other => self,
            _ => Self::InAndOut,
        }
    }
}
