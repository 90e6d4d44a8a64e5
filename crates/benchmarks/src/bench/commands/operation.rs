//! The keys, members and values of one operation, and the placeholders that insert them into a template.

use std::iter::once;

use super::fixture::{Dataset, KeyRange};
use crate::bench::dataset::letters;

/// A rate limiter with a fixed window.
const LIMITER: &str =
    "local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('expire', KEYS[1], 600) end return n";
const GETTER: &str = "return redis.call('get', KEYS[1])";
const TRANSFER: &str = "redis.call('decr', KEYS[1]) return redis.call('incr', KEYS[2])";
/// The number of members of `$key:few`.
const FEW_MEMBERS: usize = 10;
/// The distance between the members that consecutive operations on one key use. It is coprime with every size, so that
/// they use all members before they repeat one.
const MEMBER_STRIDE: usize = 37;

/// One execution of an action. Consecutive operations cycle through a range of keys.
#[derive(Clone, Copy)]
pub(super) struct Operation {
    keys: KeyRange,
    /// The number of keys that earlier operations have used.
    position: usize,
    /// The number of keys that this operation uses.
    width: usize,
    /// A number that no recent operation has.
    number: usize,
}

impl Operation {
    /// Creates the first operation of a sequence that starts `position` keys after the start of `keys`.
    pub(super) fn new(keys: KeyRange, position: usize, width: usize) -> Self {
        Self { keys, position, width, number: rand::random::<u32>() as usize }
    }

    /// Returns the operation that is `count` operations later in the sequence.
    pub(super) const fn skip(self, count: usize) -> Self {
        Self { position: self.position + count * self.width, number: self.number + count, ..self }
    }

    pub(super) const fn dataset(self) -> Dataset {
        self.keys.dataset
    }

    /// Returns the number of the operation's first key within the dataset.
    pub(super) const fn rank(self) -> usize {
        self.keys.start + self.position % self.keys.count
    }

    pub(super) fn key(self) -> String {
        format!("{}/{:05}", self.dataset().group(), self.rank())
    }

    /// Returns the number of a member or byte of the first key.
    pub(super) const fn index(self) -> usize {
        (self.position / self.keys.count + self.rank()) * MEMBER_STRIDE % self.dataset().elements()
    }

    /// Returns a member that the fixture has.
    pub(super) fn member(self) -> String {
        member(self.index())
    }

    /// Returns a member that no key has yet.
    pub(super) fn new_member(self) -> String {
        format!("n{}", self.number)
    }

    /// Returns a string of the dataset's size that differs from that of other operations.
    pub(super) fn value(self) -> &'static str {
        letters(self.number, self.dataset().value_bytes())
    }

    /// Returns an integer of 11 digits that differs from that of other operations.
    pub(super) fn word(self) -> String {
        (10_000_000_000 + self.number).to_string()
    }

    /// Returns one operation for each key of this operation.
    fn each_key(self) -> impl Iterator<Item = Self> {
        (0..self.width).map(move |at| Self { width: 1, ..self }.skip(at))
    }

    /// Splits `template` at its spaces, and replaces the placeholders. Those that are listed here become several words.
    pub(super) fn words(self, template: &str) -> Vec<String> {
        let all = || 0..self.dataset().elements();
        let scored = |index: usize| [index.to_string(), member(index)];
        let mut words = Vec::new();
        for word in template.split(' ') {
            match word {
                "$keys" => words.extend(self.each_key().map(Self::key)),
                "$pairs" => words.extend(self.each_key().flat_map(|one| [one.key(), one.value().to_owned()])),
                "$members" => words.extend(all().map(member)),
                "$fields" => words.extend(all().flat_map(|index| [member(index), self.skip(index).word()])),
                "$scores" => words.extend(all().flat_map(scored)),
                "$zero_scores" => words.extend(all().flat_map(|index| ["0".to_owned(), member(index)])),
                "$few_members" => words.extend((0..FEW_MEMBERS).map(member)),
                "$few_scores" => words.extend((0..FEW_MEMBERS).flat_map(scored)),
                _ => words.push(self.expand(word)),
            }
        }
        words
    }

    /// Replaces each `$name` in `word`. A name consists of lowercase letters and underscores. Panics if one is unknown.
    pub(super) fn expand(self, word: &str) -> String {
        let mut parts = word.split('$');
        let start = parts.next().unwrap_or_default().to_owned();
        let replaced = parts.map(|part| {
            let rest = part.trim_start_matches(|letter: char| letter.is_ascii_lowercase() || letter == '_');
            self.placeholder(&part[..part.len() - rest.len()]) + rest
        });
        once(start).chain(replaced).collect()
    }

    fn placeholder(self, name: &str) -> String {
        let dataset = self.dataset();
        let sha = |script: &str| sha1_smol::Sha1::from(script).digest().to_string();
        match name {
            "key" => self.key(),
            "other" => self.each_key().nth(1).expect("a load with $other has two keys").key(),
            // A key that does not exist.
            "new" => format!("new/{}", self.number),
            "rank" => self.rank().to_string(),
            "member" => self.member(),
            "new_member" => self.new_member(),
            "index" => self.index().to_string(),
            // The highest bit of a byte, which is 0 in ASCII.
            "bit" => (self.index() * 8).to_string(),
            "value" => self.value().to_owned(),
            "stored" => letters(0, dataset.value_bytes()).to_owned(),
            "word" => self.word(),
            // A Unix time in the future.
            "time" => (4_000_000_000 + self.number).to_string(),
            "type" => dataset.fixture.bucket_type().name().to_owned(),
            "bucket" => dataset.bucket(),
            "group" => dataset.group(),
            "bucket_path" => dataset.path(),
            "path" => format!("{}/keys/{}", dataset.path(), self.key().replace('/', "%2F")),
            "limiter" => LIMITER.to_owned(),
            "limiter_sha" => sha(LIMITER),
            "getter" => GETTER.to_owned(),
            "getter_sha" => sha(GETTER),
            "transfer" => TRANSFER.to_owned(),
            _ => panic!("a template has the unknown placeholder ${name}"),
        }
    }
}

fn member(index: usize) -> String {
    format!("m{index:05}")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::fixture::{Fixture, Size};
    use super::*;

    const KEYS: KeyRange =
        KeyRange { dataset: Dataset { fixture: Fixture::Hash, size: Size::Small }, start: 7, count: 3 };

    #[test]
    fn operations_cycle_through_their_keys() {
        let first = Operation::new(KEYS, 0, 2);
        assert_eq!(first.words("MGET $keys"), ["MGET", "HashSmall/00007", "HashSmall/00008"]);
        assert_eq!(first.skip(1).words("$key:few [$other]"), ["HashSmall/00009:few", "[HashSmall/00007]"]);
    }

    #[test]
    fn operations_use_all_members_before_they_repeat_one() {
        let first = Operation::new(KEYS, 5, 1);
        let count = KEYS.count * KEYS.dataset.elements();
        let used: BTreeSet<String> = (0..count).map(|at| first.skip(at).expand("$key $member")).collect();
        assert_eq!(used.len(), count);
    }
}
