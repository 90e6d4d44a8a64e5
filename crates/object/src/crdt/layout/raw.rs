//! Parses the elements and numbers of an [encoded state](super) without copying their data.

use bytes::Buf;
use gramme_vclock::Actor;

use super::{
    TAG_BITMAP, TAG_COUNT, TAG_COUNTER_RESET, TAG_DEADLINE, TAG_EXPIRED, TAG_FIELD, TAG_FLAGS,
    TAG_FRACTION_COUNT, TAG_HAS_ANCHOR, TAG_HAS_TAKEN, TAG_HYPERLOGLOG, TAG_IS_HIDDEN, TAG_MARK, TAG_MEMBER,
    TAG_MULTIPLIED_COUNT, TAG_OVERWRITTEN, TAG_SCORE, TAG_SCORE_COUNT, TAG_STRING,
};
use crate::crdt::count::{Amount, Cause, Count, Taken};
use crate::crdt::element::{Union, Unit, WriteOrigin};
use crate::crdt::horizon::Horizon;
use crate::score::ScoreSum;
use crate::{Score, Timestamp, limits};

/// A parsed element that borrows its data and refers to writers by index.
pub(super) struct RawElement<'a> {
    pub(super) writer: usize,
    pub(super) timestamp: Timestamp,
    pub(super) anchor: Option<WriteOrigin>,
    pub(super) value: RawValue<'a>,
}

pub(super) enum RawValue<'a> {
    String(&'a [u8]),
    Extended(Union, &'a [u8]),
    Count(Unit, RawCount<i128>),
    Field(&'a [u8]),
    Member,
    Mark,
    Score { score: Score, if_greater: Option<bool> },
    ScoreCount(RawCount<ScoreSum>),
    CounterReset(u64),
    Deadline { expires_at: u64, since: u64 },
}

#[derive(Clone, Copy)]
pub(super) struct RawCount<T> {
    pub(super) writer: usize,
    pub(super) generation: u64,
    pub(super) total: T,
    pub(super) taken: Option<Taken<T>>,
}

impl<T: Amount> RawCount<T> {
    #[inline]
    pub(super) fn parse(
        input: &mut &[u8],
        tag: u8,
        get_amount: impl Fn(&mut &[u8]) -> Option<T>,
    ) -> Option<Self> {
        let (writer, generation, total) = (get_varint(input)?, get_varint(input)?, get_amount(input)?);
        let is_hidden = tag & TAG_IS_HIDDEN != 0;
        let cause =
            if tag & !TAG_FLAGS == TAG_MULTIPLIED_COUNT { Cause::Multiplication } else { Cause::Removal };
        if tag & TAG_HAS_TAKEN == 0 {
            return (!is_hidden && cause == Cause::Removal).then_some(Self {
                writer,
                generation,
                total,
                taken: None,
            });
        }
        let (observed, at) = (Timestamp(get_u64(input)?), Timestamp(get_u64(input)?));
        let amount = if is_hidden { total } else { get_amount(input).filter(|amount| *amount != total)? };
        Some(Self { writer, generation, total, taken: Some(Taken { amount, observed, cause, at }) })
    }

    pub(super) fn resolve(self, writer: Actor) -> Count<T> {
        Count { writer, generation: self.generation, total: self.total, taken: self.taken.map(Box::new) }
    }
}

impl<'a> RawElement<'a> {
    /// Returns the indexes of the writer that created the element, and of the writer that may update it.
    pub(super) const fn writers(&self) -> [usize; 2] {
        match self.value {
            RawValue::Count(_, RawCount { writer, .. }) | RawValue::ScoreCount(RawCount { writer, .. }) => {
                [self.writer, writer]
            }
            _ => [self.writer; 2],
        }
    }

    #[inline]
    pub(super) fn parse(input: &mut &'a [u8]) -> Option<Self> {
        let tag = input.try_get_u8().ok()?;
        let writer = get_varint(input)?;
        let timestamp = Timestamp(get_u64(input)?);
        let anchor = if tag & TAG_HAS_ANCHOR == 0 { None } else { Some(get_origin(input)?) };
        let value = match tag & !TAG_HAS_ANCHOR {
            TAG_STRING => RawValue::String(get_bytes(input)?),
            TAG_BITMAP => RawValue::Extended(Union::Bitmap, get_bytes(input)?),
            TAG_HYPERLOGLOG => RawValue::Extended(Union::HyperLogLog, get_bytes(input)?),
            TAG_FIELD => RawValue::Field(get_bytes(input)?),
            TAG_MEMBER => RawValue::Member,
            TAG_MARK => RawValue::Mark,
            TAG_SCORE => {
                let if_greater = match *input.split_off_first()? {
                    0 => None,
                    1 => Some(true),
                    2 => Some(false),
                    _ => return None,
                };
                RawValue::Score { score: Score::new(get_f64(input)?)?, if_greater }
            }
            TAG_COUNTER_RESET => RawValue::CounterReset(get_u64(input)?),
            TAG_DEADLINE => RawValue::Deadline { expires_at: get_u64(input)?, since: get_u64(input)? },
            _ => match tag & !TAG_FLAGS {
                TAG_COUNT => RawValue::Count(Unit::One, RawCount::parse(input, tag, get_integer)?),
                TAG_FRACTION_COUNT => {
                    RawValue::Count(Unit::Fraction, RawCount::parse(input, tag, get_integer)?)
                }
                TAG_SCORE_COUNT | TAG_MULTIPLIED_COUNT => {
                    RawValue::ScoreCount(RawCount::parse(input, tag, get_score_sum)?)
                }
                _ => return None,
            },
        };
        Some(Self { writer, timestamp, anchor, value })
    }
}

#[inline]
pub(super) fn get_u64(input: &mut &[u8]) -> Option<u64> {
    let (bytes, rest) = input.split_first_chunk()?;
    *input = rest;
    Some(u64::from_le_bytes(*bytes))
}

#[inline]
pub(super) fn get_f64(input: &mut &[u8]) -> Option<f64> {
    get_u64(input).map(f64::from_bits)
}

pub(super) fn get_origin(input: &mut &[u8]) -> Option<WriteOrigin> {
    Some(WriteOrigin { timestamp: Timestamp(get_u64(input)?), actor: Actor(get_u64(input)?) })
}

#[inline]
pub(super) fn get_horizon(input: &mut &[u8], deleted: WriteOrigin) -> Option<Horizon> {
    let mut horizon = Horizon::at(deleted);
    if let Some(rest) = input.strip_prefix(&[TAG_OVERWRITTEN]) {
        *input = rest;
        horizon.overwritten = get_origin(input).filter(|overwritten| *overwritten < deleted)?;
    }
    if let Some(rest) = input.strip_prefix(&[TAG_EXPIRED]) {
        *input = rest;
        horizon.expire_at(get_u64(input).filter(|millis| *millis <= limits::MAX_EXPIRY_MS)?);
    }
    Some(horizon)
}

#[inline]
pub(super) fn get_integer(input: &mut &[u8]) -> Option<i128> {
    let zigzag: u128 = get_varint(input)?;
    Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
}

#[inline]
pub(super) fn get_score_sum(input: &mut &[u8]) -> Option<ScoreSum> {
    Some(ScoreSum { rounded: get_f64(input)?, error: get_f64(input)? })
}

#[inline]
pub(super) fn get_varint<T: TryFrom<u128> + From<u8>>(input: &mut &[u8]) -> Option<T> {
    let first = *input.split_off_first()?;
    if first < 0x80 {
        return Some(first.into());
    }
    let mut value = u128::from(first & 0x7f);
    for shift in (7..u128::BITS).step_by(7) {
        let byte = *input.split_off_first()?;
        value |= u128::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return value.try_into().ok();
        }
    }
    None
}

#[inline]
pub(super) fn get_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length: usize = get_varint(input)?;
    input.split_off(..length)
}
