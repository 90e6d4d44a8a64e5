//! Glob patterns for `KEYS` and `SCAN`.
//!
//! A matcher that backtracks over every `*` takes exponential time. Backtracking only to the last `*` is
//! sufficient (Russ Cox, "Glob matching can be simple and fast too", 2017). That still takes up to 256
//! steps per byte, which is too slow for a whole collection. [`Pattern::matcher`] therefore tracks all
//! positions in the pattern at once, as bits (Baeza-Yates and Gonnet's Shift-And algorithm).

use alloc::vec::Vec;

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
        let mut pattern = &self.0[..];
        let mut star = None;
        while let Some((&byte, rest)) = name.split_first() {
            if let [b'*', after @ ..] = pattern {
                if after.is_empty() {
                    return true;
                }
                pattern = after;
                star = Some((after, rest));
            } else if let Some(after) = match_byte(pattern, byte) {
                pattern = after;
                name = rest;
            } else if let Some((after, rest)) = star {
                pattern = after;
                name = rest;
                star = rest.get(1..).map(|rest| (after, rest));
            } else {
                return false;
            }
        }
        pattern.iter().all(|byte| *byte == b'*')
    }

    /// Returns a function that is equivalent to [`matches`](Self::matches), but takes one step for each byte of a
    /// name. Creating it takes one step for each byte of the pattern, and 256 for each after the first `*`, so use
    /// it for many names.
    pub fn matcher(&self) -> impl Fn(&[u8]) -> bool + use<> {
        let automaton = Automaton::new(&self.0);
        move |name: &[u8]| automaton.matches(name)
    }
}

/// A set of numbers below 256.
#[derive(Clone, Copy, Default)]
struct Bits([u128; 2]);

impl Bits {
    const fn insert(&mut self, number: usize) {
        self.0[number / 128] |= 1 << (number % 128);
    }

    fn insert_range(&mut self, low: u8, high: u8) {
        for (half, start) in self.0.iter_mut().zip([0_u32, 128]) {
            let at_least = |number: u32| u128::MAX.checked_shl(number.saturating_sub(start)).unwrap_or(0);
            *half |= at_least(u32::from(low)) & !at_least(u32::from(high) + 1);
        }
    }

    const fn contains(&self, number: usize) -> bool {
        (self.0[number / 128] >> (number % 128)) & 1 == 1
    }
}

/// A compiled pattern. In state `n`, the first `n` elements after the first `*` have matched. Stars do not count
/// as elements.
struct Automaton {
    /// The bytes that each element before the first `*` accepts.
    prefix: Vec<Bits>,
    /// The states that each byte advances.
    advances: Vec<Bits>,
    /// The states that follow a `*`, and therefore persist after any byte.
    stars: Bits,
    /// The accepting state, which `LENGTH_LIMITS` keeps below 256.
    last: usize,
}

impl Automaton {
    fn new(mut pattern: &[u8]) -> Self {
        let mut prefix = Vec::new();
        let mut advances = alloc::vec![Bits::default(); 256];
        let mut stars = Bits::default();
        let mut last = 0;
        while let [first, rest @ ..] = pattern {
            if *first == b'*' {
                stars.insert(last);
                pattern = rest;
                continue;
            }
            let mut accepted = Bits::default();
            let (is_negated, after) = parse_element(pattern, |low, high| accepted.insert_range(low, high));
            if is_negated {
                accepted = Bits(accepted.0.map(|half| !half));
            }
            pattern = after;
            if stars.contains(0) {
                for byte in (0..256).filter(|byte| accepted.contains(*byte)) {
                    advances[byte].insert(last);
                }
                last += 1;
            } else {
                prefix.push(accepted);
            }
        }
        Self { prefix, advances, stars, last }
    }

    fn matches(&self, name: &[u8]) -> bool {
        let Some((start, rest)) = name.split_at_checked(self.prefix.len()) else { return false };
        if !self.prefix.iter().zip(start).all(|(accepted, byte)| accepted.contains(usize::from(*byte))) {
            return false;
        }
        if self.last == 0 {
            return self.stars.contains(0) || rest.is_empty();
        }
        let [mut low, mut high] = [1_u128, 0];
        let stars = self.stars.0;
        for byte in rest {
            let advances = self.advances[usize::from(*byte)].0;
            let moved = low & advances[0];
            high = ((high & advances[1]) << 1) | (moved >> 127) | (high & stars[1]);
            low = (moved << 1) | (low & stars[0]);
        }
        Bits([low, high]).contains(self.last)
    }
}

/// Matches the first element of `pattern` against `byte`, and returns the rest of the pattern if it matches.
fn match_byte(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let mut is_found = false;
    let (is_negated, rest) = parse_element(pattern, |low, high| is_found |= (low..=high).contains(&byte));
    (is_found != is_negated).then_some(rest)
}

/// Calls `visit` with the bounds of each byte range in the first element of `pattern`. Returns whether the element
/// is negated, and the rest of the pattern.
fn parse_element(pattern: &[u8], mut visit: impl FnMut(u8, u8)) -> (bool, &[u8]) {
    match pattern {
        [] => (false, pattern),
        [b'?', rest @ ..] => (true, rest),
        [b'[', b'^', rest @ ..] => (true, parse_class(rest, visit)),
        [b'[', rest @ ..] => (false, parse_class(rest, visit)),
        [b'\\', own, rest @ ..] | [own, rest @ ..] => {
            visit(*own, *own);
            (false, rest)
        }
    }
}

fn parse_class(mut pattern: &[u8], mut visit: impl FnMut(u8, u8)) -> &[u8] {
    loop {
        let (low, high, rest) = match pattern {
            [b']', rest @ ..] | rest @ [] => return rest,
            [b'\\', own, rest @ ..] => (own, own, rest),
            [first, b'-', last, rest @ ..] => (first, last, rest),
            [own, rest @ ..] => (own, own, rest),
        };
        visit(*low.min(high), *low.max(high));
        pattern = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_equivalent(text: &[u8], names: &[&[u8]]) {
        let pattern = Pattern::new(Bytes::copy_from_slice(text)).unwrap();
        let matches = pattern.matcher();
        for name in names {
            assert_eq!(matches(name), pattern.matches(name), "{pattern:?} and {name:?}");
        }
    }

    #[test]
    fn matcher_agrees_at_range_bounds() {
        let bounds = [0_u8, 1, 127, 128, 129, 254, 255];
        let names: Vec<&[u8]> = bounds.chunks(1).collect();
        for first in bounds {
            for last in bounds {
                assert_equivalent(&[b'[', first, b'-', last, b']'], &names);
            }
        }
    }

    #[test]
    fn matcher_agrees_with_backtracking() {
        let pieces = ["", "*", "?", "a", "b", "[^a]", "[]", "[a-", "\\"];
        let names = ["", "a", "*", "ab", "ba", "aab", "abab"].map(str::as_bytes);
        for number in 0..pieces.len().pow(4) {
            let chosen = [0, 1, 2, 3].map(|digit| pieces[number / pieces.len().pow(digit) % pieces.len()]);
            assert_equivalent(chosen.concat().as_bytes(), &names);
        }
        let longest = [&b"*"[..], &[b'a'; 255]].concat();
        assert_equivalent(&longest, &[&[b'a'; 254], &[b'a'; 255], &[b'a'; 300]]);
    }
}
