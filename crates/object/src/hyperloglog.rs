//! HyperLogLogs in the string format of Redis.
//!
//! Applications copy these strings between servers, and expect the same count from each. The hash function, the choice
//! of a register and the estimator are therefore those of Redis. The estimator is from Ertl, "New cardinality estimation
//! algorithms for HyperLogLog sketches" (2017).
//!
//! ```text
//! string = "HYLL" | u8 encoding | 3 unused bytes | u64 cached count | registers
//! ```
//!
//! The dense encoding packs 6 bits per register, starting at the least significant bit of each byte. The sparse
//! encoding is a sequence of runs, whose lengths and values are stored minus one:
//!
//! | Bits | Run |
//! |---|---|
//! | `00llllll` | Up to 64 zeros |
//! | `01llllll llllllll` | Up to 16,384 zeros |
//! | `1vvvvvll` | Up to 4 registers with the same value from 1 to 32 |
//!
//! Updating the cached count would turn a read into a write. It is never used, and is always written as outdated.

use crate::CommandError;

const MAGIC: &[u8] = b"HYLL";
const DENSE: u8 = 0;
const SPARSE: u8 = 1;
const HEADER_BYTES: usize = 16;
/// The last byte of a cached count that is outdated.
const OUTDATED: u8 = 0x80;
const HASH_SEED: u64 = 0xadc8_3b19;
/// The number of bits of a hash that select a register.
const INDEX_BITS: usize = 14;
/// The number of bits of a hash that determine the register's value.
const RANK_BITS: usize = 64 - INDEX_BITS;
const REGISTERS: usize = 1 << INDEX_BITS;
const DENSE_BYTES: usize = REGISTERS / 4 * 3;
/// The size of a string up to which Redis uses the sparse encoding by default (`hll-sparse-max-bytes`).
const MAX_SPARSE_BYTES: usize = 3_000;

/// An estimate of the number of distinct elements in a set. The default is empty.
///
/// ```
/// use gramme_object::HyperLogLog;
/// let mut visitors = HyperLogLog::default();
/// assert_eq!(["ann", "bob", "ann"].map(|name| visitors.add(name.as_bytes())), [true, true, false]);
/// assert_eq!(HyperLogLog::decode(&visitors.encode()).map(|copy| copy.count()), Ok(2));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HyperLogLog {
    /// Each register is below 64.
    registers: Vec<u8>,
    /// Whether any part came from a dense string. As in Redis, the result then stays dense.
    is_dense: bool,
}

impl Default for HyperLogLog {
    fn default() -> Self {
        Self { registers: vec![0; REGISTERS], is_dense: false }
    }
}

impl HyperLogLog {
    /// Decodes a string in either encoding.
    ///
    /// # Errors
    /// Returns [`CommandError::NotAHyperLogLog`] if the header or the length is wrong, and
    /// [`CommandError::CorruptHyperLogLog`] if sparse runs do not cover exactly all registers.
    pub fn decode(string: &[u8]) -> Result<Self, CommandError> {
        let parts = string.split_at_checked(HEADER_BYTES).filter(|_| string.starts_with(MAGIC));
        match parts.map(|(header, body)| (header[MAGIC.len()], body)) {
            Some((DENSE, body)) if body.len() == DENSE_BYTES => {
                let mut registers = vec![0; REGISTERS];
                for (eight, six) in registers.as_chunks_mut::<8>().0.iter_mut().zip(body.as_chunks::<6>().0) {
                    *eight = unpack(*six);
                }
                Ok(Self { registers, is_dense: true })
            }
            Some((SPARSE, body)) => {
                let registers = decode_runs(body).ok_or(CommandError::CorruptHyperLogLog)?;
                Ok(Self { registers, is_dense: false })
            }
            _ => Err(CommandError::NotAHyperLogLog),
        }
    }

    /// Returns the string, which is sparse if possible.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.encode_sparse().unwrap_or_else(|| {
            let mut out = header(DENSE);
            for four in self.registers.as_chunks::<4>().0 {
                let bits = four.iter().rfold(0_u32, |bits, register| (bits << 6) | u32::from(*register));
                out.extend_from_slice(&bits.to_le_bytes()[..3]);
            }
            out
        })
    }

    fn encode_sparse(&self) -> Option<Vec<u8>> {
        if self.is_dense {
            return None;
        }
        let mut out = header(SPARSE);
        for run in self.registers.chunk_by(|one, next| one == next) {
            match (run[0], run.len()) {
                (0, length @ ..=64) => out.push(length as u8 - 1),
                (0, length) => out.extend((0x4000_u16 | (length as u16 - 1)).to_be_bytes()),
                (value @ 1..=32, _) => {
                    out.extend(run.chunks(4).map(|part| 0x80 | ((value - 1) << 2) | (part.len() as u8 - 1)));
                }
                _ => return None,
            }
        }
        (out.len() <= MAX_SPARSE_BYTES).then_some(out)
    }

    /// Adds an element. Returns `true` if a register has changed.
    pub fn add(&mut self, element: &[u8]) -> bool {
        let hash = murmur2::murmur64a(element, HASH_SEED);
        let rank = (hash >> INDEX_BITS).trailing_zeros().min(RANK_BITS as u32) as u8 + 1;
        let register = &mut self.registers[hash as usize % REGISTERS];
        let is_higher = rank > *register;
        *register = rank.max(*register);
        is_higher
    }

    /// Adds all elements of `other`.
    pub fn merge(&mut self, other: &Self) {
        for (ours, theirs) in self.registers.iter_mut().zip(&other.registers) {
            *ours = (*ours).max(*theirs);
        }
        self.is_dense |= other.is_dense;
    }

    /// Returns the estimated number of distinct elements.
    #[must_use]
    pub fn count(&self) -> i64 {
        // Adjacent registers are mostly equal. With one histogram, each increment would wait for the previous one.
        let mut histograms = [[0_u16; 64]; 8];
        for eight in self.registers.as_chunks::<8>().0 {
            for (histogram, register) in histograms.iter_mut().zip(eight) {
                histogram[usize::from(register & 0x3f)] += 1;
            }
        }
        let histogram: [f64; 64] =
            std::array::from_fn(|value| histograms.iter().map(|part| part[value]).sum::<u16>().into());
        let size = REGISTERS as f64;
        let saturated = size * tau((size - histogram[RANK_BITS + 1]) / size);
        let nonzero = histogram[1..=RANK_BITS].iter().rfold(saturated, |sum, count| (sum + count) * 0.5);
        let alpha = std::f64::consts::LOG2_E / 2.0;
        (alpha * size * size / (nonzero + size * sigma(histogram[0] / size))).round() as i64
    }
}

/// Spreads the 6-bit registers in six bytes of the dense encoding over one byte each.
fn unpack(packed: [u8; 6]) -> [u8; 8] {
    let mut bytes = [0; 8];
    bytes[..6].copy_from_slice(&packed);
    let bits = u64::from_le_bytes(bytes);
    let halves = (bits & 0x00ff_ffff) | ((bits >> 24) << 32);
    let quarters = (halves & 0x0000_0fff_0000_0fff) | ((halves & 0x00ff_f000_00ff_f000) << 4);
    ((quarters & 0x003f_003f_003f_003f) | ((quarters & 0x0fc0_0fc0_0fc0_0fc0) << 2)).to_le_bytes()
}

fn header(encoding: u8) -> Vec<u8> {
    let mut header = vec![0; HEADER_BYTES];
    header[..MAGIC.len()].copy_from_slice(MAGIC);
    header[MAGIC.len()] = encoding;
    header[HEADER_BYTES - 1] = OUTDATED;
    header
}

fn decode_runs(mut input: &[u8]) -> Option<Vec<u8>> {
    let mut registers = vec![0_u8; REGISTERS];
    let mut end = 0_usize;
    while let Some(&first) = input.split_off_first() {
        let (value, stored_length) = match first >> 6 {
            0 => (0, u16::from(first)),
            1 => (0, u16::from_be_bytes([first & 0x3f, *input.split_off_first()?])),
            _ => (((first >> 2) & 0x1f) + 1, u16::from(first & 3)),
        };
        let start = end;
        end += usize::from(stored_length) + 1;
        registers.get_mut(start..end)?.fill(value);
    }
    (end == REGISTERS).then_some(registers)
}

/// Returns Ertl's correction for the fraction `x` of registers that are zero.
fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let mut sum = x;
    let mut weight = 1.0;
    loop {
        x *= x;
        let next = sum + x * weight;
        if next == sum {
            return sum;
        }
        sum = next;
        weight *= 2.0;
    }
}

/// Returns Ertl's correction for the fraction `x` of registers that are below the highest value.
fn tau(mut x: f64) -> f64 {
    if x == 0.0 {
        return 0.0;
    }
    let mut sum = 1.0 - x;
    let mut weight = 0.5;
    loop {
        x = x.sqrt();
        let next = sum - (1.0 - x) * (1.0 - x) * weight;
        if next == sum {
            return sum / 3.0;
        }
        sum = next;
        weight *= 0.5;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The string that Redis stores for the elements `a`, `b` and `c`.
    const ABC: &[u8] = b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80\x60\xf3\x80\x50\xb1\x84\x4b\xfb\x80\x42\x5a";

    #[test]
    fn string_equals_that_of_redis() {
        let mut log = HyperLogLog::default();
        assert_eq!(log.count(), 0);
        assert_eq!([b"a", b"b", b"c"].map(|element| log.add(element)), [true; 3]);
        assert_eq!(log.encode(), ABC);
        assert_eq!(log.count(), 3);
        assert_eq!(HyperLogLog::decode(ABC), Ok(log));
    }

    #[test]
    fn both_encodings_keep_all_registers() {
        let mut log = HyperLogLog::default();
        for count in 1..=100_000_i64 {
            log.add(&count.to_le_bytes());
            if [100, 1_000, 5_000, 100_000].contains(&count) {
                let string = log.encode();
                assert_eq!(string.len() <= MAX_SPARSE_BYTES, count <= 1_000);
                assert_eq!(HyperLogLog::decode(&string).unwrap().registers, log.registers);
                assert!(log.count().abs_diff(count) <= count.unsigned_abs() / 25, "{count}");
            }
        }
    }

    #[test]
    fn damaged_strings_are_errors() {
        for length in 0..ABC.len() {
            let expected = match length < HEADER_BYTES {
                true => CommandError::NotAHyperLogLog,
                false => CommandError::CorruptHyperLogLog,
            };
            assert_eq!(HyperLogLog::decode(&ABC[..length]), Err(expected));
        }
        assert_eq!(HyperLogLog::decode(&[ABC, &[0xff]].concat()), Err(CommandError::CorruptHyperLogLog));
        assert_eq!(HyperLogLog::decode(&header(DENSE)), Err(CommandError::NotAHyperLogLog));
        for byte in 0..=u8::MAX {
            let log = HyperLogLog::decode(&[header(DENSE), vec![byte; DENSE_BYTES]].concat()).unwrap();
            assert!(log.count() >= 0);
        }
    }
}
