//! Room for what many share, such as memory or connections, and nobody may have all of.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// An amount of something that holders take shares of.
///
/// Each may hold at most a third of what is then still free. So the first one gets a quarter of all, whoever comes later gets
/// less, and there is always something left for those who hold nothing.
///
/// ```
/// use gramme_admission::Room;
/// let room = Room::new(1_000);
/// let large = room.take("one", 250).expect("a quarter");
/// assert!(room.take("one", 1).is_none());
/// assert!(room.take("another", 100).is_some());
/// drop(large);
/// assert!(room.take("one", 1).is_some());
/// ```
#[derive(Debug)]
pub struct Room<H> {
    total: u64,
    lent: Mutex<Lent<H>>,
}

#[derive(Debug)]
struct Lent<H> {
    all: u64,
    by: BTreeMap<H, u64>,
}

impl<H: Ord + Clone> Room<H> {
    /// Room for `total`, all of it free.
    #[must_use]
    pub fn new(total: u64) -> Arc<Self> {
        Arc::new(Self { total, lent: Mutex::new(Lent { all: 0, by: BTreeMap::new() }) })
    }

    /// How much there is in all.
    #[must_use]
    pub const fn total(&self) -> u64 {
        self.total
    }

    /// Takes a share for a holder, if he may have that much. O(log holders).
    #[must_use]
    pub fn take(self: &Arc<Self>, holder: H, amount: u64) -> Option<Share<H>> {
        let mut share = Share { room: Arc::clone(self), holder, amount: 0 };
        share.add(amount).then_some(share)
    }

    fn fits(&self, lent: &Lent<H>, held: u64, more: u64) -> bool {
        // Where there is little room, one thing may need more than a quarter of it, or than all. It must be the only one.
        let is_alone = lent.all == 0;
        let free = self.total.checked_sub(lent.all.saturating_add(more));
        is_alone || free.is_some_and(|free| held + more <= (free / 3).max(1))
    }
}

/// A part of a [`Room`], which is free again when this is dropped.
#[derive(Debug)]
pub struct Share<H: Ord> {
    room: Arc<Room<H>>,
    holder: H,
    amount: u64,
}

impl<H: Ord + Clone> Share<H> {
    /// Takes more, if the holder may have it. Call this before you allocate.
    #[must_use]
    pub fn add(&mut self, more: u64) -> bool {
        let mut lent = self.room.lent.lock().unwrap_or_else(PoisonError::into_inner);
        let held = lent.by.get(&self.holder).copied().unwrap_or(0);
        let fits = self.room.fits(&lent, held, more);
        if fits && more > 0 {
            lent.all += more;
            lent.by.insert(self.holder.clone(), held + more);
            self.amount += more;
        }
        fits
    }

    /// Gives some back, or takes more if the holder may have the new amount. Otherwise the share stays as it is.
    #[must_use]
    pub fn resize(&mut self, amount: u64) -> bool {
        let mut lent = self.room.lent.lock().unwrap_or_else(PoisonError::into_inner);
        let beside = lent.by.get(&self.holder).copied().unwrap_or(0) - self.amount;
        lent.all -= self.amount;
        let fits = amount <= self.amount || self.room.fits(&lent, beside, amount);
        self.amount = if fits { amount } else { self.amount };
        lent.all += self.amount;
        lent.by.insert(self.holder.clone(), beside + self.amount);
        fits
    }
}

impl<H: Ord> Drop for Share<H> {
    fn drop(&mut self) {
        let mut lent = self.room.lent.lock().unwrap_or_else(PoisonError::into_inner);
        lent.all -= self.amount;
        if let Some(held) = lent.by.get_mut(&self.holder) {
            *held -= self.amount;
            if *held == 0 {
                lent.by.remove(&self.holder);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_gets_more_than_a_quarter_and_everybody_gets_something() {
        let room = Room::new(10_000);
        let mut shares = Vec::new();
        let mut held = BTreeMap::new();
        for holder in 0..20 {
            while let Some(share) = room.take(holder, 10) {
                shares.push(share);
                *held.entry(holder).or_insert(0) += 10;
            }
        }
        assert!(held.values().all(|held| (10..=2_500).contains(held)) && held.len() == 20, "{held:?}");
        shares.clear();
        let lent = room.lent.lock().expect("no panic");
        assert!(lent.all == 0 && lent.by.is_empty());
    }

    #[test]
    fn one_large_thing_passes_alone() {
        let room = Room::new(100);
        let mut large = room.take(1, 90).expect("nobody else holds anything");
        assert!(!large.add(1) && room.take(2, 9).is_none() && room.take(2, 1).is_some());
        assert!(room.take(1, 101).is_none());
    }
}
