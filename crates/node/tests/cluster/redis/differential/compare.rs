//! Compares two replies, ignoring only what can differ between two correct servers.

use anyhow::bail;
use gramme_testkit::redis::Frame;

/// The largest accepted difference between two times, in seconds. The servers run a command one after the
/// other.
const TIME_TOLERANCE_SECS: u64 = 10;
/// An error's text is compared up to these words. What follows them differs between Redis and Valkey.
const ERROR_SUFFIXES: [&str; 2] = [" script: ", " calling "];

/// The way in which two replies are compared. The data files use these names in lowercase.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Exact,
    /// Errors are compared only by their code, because the text comes from the Lua interpreter.
    Code,
    /// The innermost list has no defined order.
    Unordered,
    /// The innermost list consists of pairs that have no defined order.
    Pairs,
    /// A positive reply is a time in seconds.
    Seconds,
    /// A positive reply is a time in milliseconds.
    Milliseconds,
    /// The strings in the reply are random members of a set.
    Sample,
    /// The strings in the reply are random members that were removed from a set.
    Popped,
    /// The reply to `EXEC`, with a comparison for each command.
    Each(Vec<Comparison>),
}

impl Comparison {
    pub(super) fn parse(name: &str) -> anyhow::Result<Self> {
        Ok(match name {
            "exact" => Self::Exact,
            "code" => Self::Code,
            "unordered" => Self::Unordered,
            "pairs" => Self::Pairs,
            "seconds" => Self::Seconds,
            "milliseconds" => Self::Milliseconds,
            "sample" => Self::Sample,
            "popped" => Self::Popped,
            _ => bail!("unknown comparison '{name}'"),
        })
    }

    /// Returns `true` if the replies are equivalent.
    pub(super) fn accepts(&self, ours: &Frame, theirs: &Frame) -> bool {
        if let (Self::Each(each), Frame::Aggregate(b'*', ours), Frame::Aggregate(b'*', theirs)) =
            (self, ours, theirs)
        {
            let mut replies = each.iter().zip(ours.iter().zip(theirs));
            return ours.len() == theirs.len()
                && replies.all(|(one, (ours, theirs))| one.accepts(ours, theirs));
        }
        match (self, ours.integer(), theirs.integer()) {
            (Self::Seconds, Some(ours @ 1..), Some(theirs @ 1..)) => {
                ours.abs_diff(theirs) <= TIME_TOLERANCE_SECS
            }
            (Self::Milliseconds, Some(ours @ 1..), Some(theirs @ 1..)) => {
                ours.abs_diff(theirs) <= TIME_TOLERANCE_SECS * 1_000
            }
            _ => self.normalize(ours) == self.normalize(theirs),
        }
    }

    fn normalize(&self, frame: &Frame) -> Frame {
        match frame {
            Frame::Scalar(b'-', text) => {
                let text = String::from_utf8_lossy(text);
                let suffixes: &[&str] = if *self == Self::Code { &[" "] } else { &ERROR_SUFFIXES };
                let end = suffixes.iter().filter_map(|suffix| text.find(*suffix)).min().unwrap_or(text.len());
                Frame::Scalar(b'-', text.as_bytes()[..end].to_vec())
            }
            Frame::Scalar(b'$', _) if matches!(self, Self::Sample | Self::Popped) => {
                Frame::Scalar(b'$', Vec::new())
            }
            Frame::Aggregate(kind, elements) => {
                let elements: Vec<Frame> = elements.iter().map(|element| self.normalize(element)).collect();
                let is_innermost = !elements.iter().any(|element| matches!(element, Frame::Aggregate(..)));
                let width = match self {
                    Self::Unordered if is_innermost => 1,
                    Self::Pairs if is_innermost => 2,
                    _ => return Frame::Aggregate(*kind, elements),
                };
                let mut groups: Vec<&[Frame]> = elements.chunks(width).collect();
                groups.sort_unstable();
                Frame::Aggregate(*kind, groups.concat())
            }
            _ => frame.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(words: &str) -> Frame {
        Frame::Aggregate(b'*', words.split(' ').map(|word| Frame::Scalar(b'$', word.into())).collect())
    }

    #[test]
    fn only_the_named_difference_is_ignored() {
        assert!(!Comparison::Exact.accepts(&list("a b"), &list("b a")));
        assert!(Comparison::Unordered.accepts(&list("a b"), &list("b a")));
        assert!(Comparison::Pairs.accepts(&list("a 1 b 2"), &list("b 2 a 1")));
        assert!(!Comparison::Pairs.accepts(&list("a 1 b 2"), &list("a 2 b 1")));
        assert!(!Comparison::Sample.accepts(&list("a b"), &list("a")));
        let scalar = |kind: u8, text: &str| Frame::Scalar(kind, text.into());
        assert!(Comparison::Seconds.accepts(&scalar(b':', "100"), &scalar(b':', "99")));
        assert!(!Comparison::Seconds.accepts(&scalar(b':', "-1"), &scalar(b':', "-2")));
        assert!(Comparison::Code.accepts(&scalar(b'-', "ERR a"), &scalar(b'-', "ERR b")));
        assert!(!Comparison::Exact.accepts(&scalar(b'-', "ERR a"), &scalar(b'-', "ERR b")));
    }
}
