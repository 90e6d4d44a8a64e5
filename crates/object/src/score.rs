//! The scores of a sorted set, and the arithmetic of their increments.
//!
//! A score is an assigned number plus one running total for each node, so that concurrent increments merge.
//! Floating-point addition is not associative, however: adding the totals would give other results than adding each
//! increment in turn, as Redis does. A total is therefore a [`ScoreSum`] with twice the precision, and an increment
//! changes it by the exact difference between the old score and the rounded new one.

use std::cmp::Ordering;

use bytes::Bytes;
use gramme_base::{Codec, DecodeError};

/// The score of a member of a sorted set: a 64-bit floating-point number that is neither NaN nor negative zero.
///
/// ```
/// use gramme_object::Score;
/// assert!(Score::new(f64::NEG_INFINITY) < Score::new(0.5));
/// assert_eq!([Score::new(-0.0), Score::new(f64::NAN)], [Some(Score::from(0)), None]);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Score(f64);

impl Score {
    /// Creates a score, or returns `None` if `number` is NaN. Negative zero becomes zero.
    #[must_use]
    #[inline]
    pub fn new(number: f64) -> Option<Self> {
        (!number.is_nan()).then_some(Self(number + 0.0))
    }

    /// Returns the score as a number.
    #[must_use]
    pub const fn get(self) -> f64 {
        self.0
    }
}

impl From<i32> for Score {
    fn from(number: i32) -> Self {
        Self(number.into())
    }
}

impl Eq for Score {}

impl Ord for Score {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.total_cmp(&other.0)
    }
}

impl PartialOrd for Score {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Codec for Score {
    const MIN_SIZE: usize = <u64 as Codec>::MIN_SIZE;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.0.to_bits().encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        Self::new(f64::from_bits(u64::decode_from(input)?)).ok_or(DecodeError::Malformed)
    }
}

/// The condition under which a command changes the score of a member. The default always holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScoreCondition {
    /// Requires the member to exist (`true`) or to be absent (`false`).
    pub if_exists: Option<bool>,
    /// Requires the new score to be greater (`true`) or less (`false`) than the current one, if there is one.
    pub if_greater: Option<bool>,
}

gramme_base::structs! { ScoreCondition { if_exists: Option<bool>, if_greater: Option<bool> } }

impl ScoreCondition {
    /// Returns `true` if a member's score may change from `current` to `new`.
    #[must_use]
    pub fn allows(self, current: Option<Score>, new: Score) -> bool {
        let is_in_order =
            |(greater, current): (bool, Score)| if greater { new > current } else { new < current };
        self.if_exists.is_none_or(|wanted| wanted == current.is_some())
            && self.if_greater.zip(current).is_none_or(is_in_order)
    }
}

/// A sum of scores with about 106 significant bits (a "double-double", Dekker 1971).
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ScoreSum {
    /// The nearest 64-bit number.
    pub(crate) rounded: f64,
    /// The difference between the sum and `rounded`.
    pub(crate) error: f64,
}

impl ScoreSum {
    /// Adds two numbers without losing the rounding error (Knuth's two-sum).
    #[inline]
    fn of(one: f64, other: f64) -> Self {
        let rounded = one + other;
        let part = rounded - one;
        let error = (one - (rounded - part)) + (other - part);
        Self { rounded, error: if error.is_finite() { error } else { 0.0 } }
    }

    /// Returns the sum of `self` and `other`.
    #[must_use]
    #[inline]
    pub(crate) fn plus(self, other: Self) -> Self {
        let high = Self::of(self.rounded, other.rounded);
        let low = Self::of(self.error, other.error);
        let sum = Self::of(high.rounded, high.error + low.rounded);
        Self::of(sum.rounded, sum.error + low.error)
    }

    /// Returns the result of subtracting `other` from `self`.
    #[must_use]
    pub(crate) fn minus(self, other: Self) -> Self {
        self.plus(Self { rounded: -other.rounded, error: -other.error })
    }

    /// Returns `true` if the sum is neither infinite nor NaN.
    #[must_use]
    pub(crate) const fn is_finite(self) -> bool {
        self.rounded.is_finite() && self.error.is_finite()
    }

    /// Returns the nearest score, or zero if the sum is NaN.
    #[must_use]
    #[inline]
    pub(crate) fn to_score(self) -> Score {
        Score::new(self.rounded).unwrap_or_default()
    }
}

impl From<Score> for ScoreSum {
    #[inline]
    fn from(score: Score) -> Self {
        Self { rounded: score.0, error: 0.0 }
    }
}

impl PartialEq for ScoreSum {
    fn eq(&self, other: &Self) -> bool {
        (self.rounded.to_bits(), self.error.to_bits()) == (other.rounded.to_bits(), other.error.to_bits())
    }
}

impl Eq for ScoreSum {}
