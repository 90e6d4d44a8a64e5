//! Glob patterns for `KEYS` and `SCAN`.
//!
//! A matcher that backtracks over every `*` takes exponential time. Backtracking only to the last `*` is
//! sufficient (Russ Cox, "Glob matching can be simple and fast too", 2017).

use bytes::Bytes;

/// The maximum length of a Redis glob pattern, and the maximum length of the part that starts at its first
/// `*`, in bytes.
const LENGTH_LIMITS: (usize, usize) = (4_096, 256);

/// A Redis glob pattern that supports `*`, `?`, `[a-z]`, `[^a]`, and `\` to escape a byte.
///
/// ```
/// let pattern = gramme_resp::Pattern::new("user:[0-9]*".into())?;
/// assert!(pattern.matches(b"user:17") && !pattern.matches(b"user:ann"));
/// # Ok::<(), gramme_resp::PatternTooLong>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern(Bytes);

/// Error returned when a pattern exceeds the length limits that bound its matching time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a pattern must have at most {} bytes, and at most {} from its first * to its end", LENGTH_LIMITS.0, LENGTH_LIMITS.1)]
pub struct PatternTooLong;

impl Pattern {
    /// The pattern that matches everything.
    pub const ANY: Self = Self(Bytes::from_static(b"*"));

    /// Creates a Redis glob pattern after checking its length.
    ///
    /// # Errors
    /// Returns [`PatternTooLong`] if the pattern exceeds 4,096 bytes, or 256 bytes from its first `*` to its
    /// end.
    pub fn new(pattern: Bytes) -> Result<Self, PatternTooLong> {
        let repeated = pattern.iter().skip_while(|byte| **byte != b'*').count();
        if pattern.len() > LENGTH_LIMITS.0 || repeated > LENGTH_LIMITS.1 {
            Err(PatternTooLong)
        } else {
            Ok(Self(pattern))
        }
    }

    /// Returns the text of the pattern.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns an upper bound on the steps that [`matches`](Self::matches) takes for a name of `name_bytes` bytes.
    ///
    /// ```
    /// let steps = |text: &'static str| gramme_resp::Pattern::new(text.into()).map(|own| own.max_steps(100));
    /// assert_eq!([steps("user:*"), steps("*:name")], [Ok(6), Ok(606)]);
    /// ```
    #[must_use]
    pub fn max_steps(&self, name_bytes: usize) -> usize {
        let repeated = self.0.iter().skip_while(|byte| **byte != b'*').count();
        self.0.len() + if repeated > 1 { repeated * name_bytes } else { 0 }
    }

    /// Returns `true` if the pattern matches all of `name`.
    ///
    /// Takes at most 256 steps for each byte of `name`.
    #[must_use]
    pub fn matches(&self, mut name: &[u8]) -> bool {
        let (mut pattern, mut star) = (&self.0[..], None);
        while let Some((&byte, rest)) = name.split_first() {
            if let [b'*', after @ ..] = pattern {
                if after.is_empty() {
                    return true;
                }
                (pattern, star) = (after, Some((after, rest)));
            } else if let Some(after) = match_byte(pattern, byte) {
                (pattern, name) = (after, rest);
            } else if let Some((after, rest)) = star {
                (pattern, name, star) = (after, rest, rest.get(1..).map(|rest| (after, rest)));
            } else {
                return false;
            }
        }
        pattern.iter().all(|byte| *byte == b'*')
    }
}

/// Matches the first element of `pattern` against `byte`, and returns the rest of the pattern if it matches.
fn match_byte(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    match pattern {
        [] => None,
        [b'?', rest @ ..] => Some(rest),
        [b'[', b'^', rest @ ..] => match_class(rest, byte, false),
        [b'[', rest @ ..] => match_class(rest, byte, true),
        [b'\\', own, rest @ ..] | [own, rest @ ..] => (*own == byte).then_some(rest),
    }
}

fn match_class(mut pattern: &[u8], byte: u8, should_match: bool) -> Option<&[u8]> {
    let mut is_found = false;
    loop {
        let (low, high, rest) = match pattern {
            [b']', rest @ ..] | rest @ [] => return (is_found == should_match).then_some(rest),
            [b'\\', own, rest @ ..] => (own, own, rest),
            [first, b'-', last, rest @ ..] => (first, last, rest),
            [own, rest @ ..] => (own, own, rest),
        };
        is_found |= (low.min(high)..=low.max(high)).contains(&&byte);
        pattern = rest;
    }
}
