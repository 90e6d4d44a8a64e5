//! Apportions replica positions by weight, within bounds, while staying close to the current allocation.
//!
//! A cluster is full when its fullest node is. The goal is therefore to minimize the maximum number of
//! positions per weight, not each node's distance from its exact share. Rounding shares to the nearest
//! integer (the largest remainder method) can miss that goal, and needlessly moves single positions between
//! nodes on every change. This module first finds the smallest possible maximum, one position at a time.
//! Within that limit, each node keeps its current positions.

use alloc::collections::BinaryHeap;
use alloc::vec::Vec;
use core::cmp::{Ordering, Reverse};

/// The weight, bounds and current replica count of one node or zone.
#[derive(Clone, Copy)]
pub(crate) struct Allocation {
    pub(crate) weight: u64,
    pub(crate) min: u64,
    pub(crate) max: u64,
    /// The number of partition replicas currently assigned to the node or zone.
    pub(crate) current: u64,
}

/// The load of a node or zone: replica positions per weight, as an exact fraction.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Ratio {
    positions: u64,
    weight: u64,
}

impl Ord for Ratio {
    fn cmp(&self, other: &Self) -> Ordering {
        let cross = |a: &Self, b: &Self| u128::from(a.positions) * u128::from(b.weight);
        cross(self, other).cmp(&cross(other, self))
    }
}

impl PartialOrd for Ratio {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Divides `total` partition replicas among nodes or zones, minimizing the maximum replicas per weight while
/// keeping current counts where possible.
///
/// Subject to that, the result stays as close as possible to the current allocation. If the bounds cannot be
/// met, the result sums to less or more than `total`. Takes O(total × log n) time.
pub(crate) fn apportion(total: u64, allocations: &[Allocation]) -> Vec<u64> {
    let best = assign_until(
        allocations.iter().map(|allocation| allocation.min).collect(),
        allocations,
        total,
        |allocation| allocation.max,
    );
    let ratio = |(positions, allocation): (&u64, &Allocation)| Ratio {
        positions: *positions,
        weight: allocation.weight,
    };
    let above_min =
        best.iter().zip(allocations).filter(|(positions, allocation)| **positions > allocation.min);
    let Some(largest) = above_min.map(ratio).max() else { return best };
    let limit = |allocation: &Allocation| {
        let scaled =
            u128::from(largest.positions) * u128::from(allocation.weight) / u128::from(largest.weight.max(1));
        // The cast is safe because the value is at most `max`.
        (scaled.min(u128::from(allocation.max)) as u64).max(allocation.min)
    };
    let kept = allocations
        .iter()
        .map(|allocation| allocation.current.clamp(allocation.min, limit(allocation)))
        .collect();
    let kept = release_until(kept, allocations, total);
    assign_until(kept, allocations, total, limit)
}

/// Assigns partition replicas one at a time to the node or zone with the lowest load per weight, until
/// `total` are assigned.
fn assign_until(
    mut positions: Vec<u64>,
    allocations: &[Allocation],
    total: u64,
    max: impl Fn(&Allocation) -> u64,
) -> Vec<u64> {
    let next = |index: usize, positions: u64| {
        let is_free = allocations[index].weight > 0 && positions < max(&allocations[index]);
        is_free
            .then(|| Reverse((Ratio { positions: positions + 1, weight: allocations[index].weight }, index)))
    };
    let mut heap: BinaryHeap<_> =
        positions.iter().enumerate().filter_map(|(index, positions)| next(index, *positions)).collect();
    let missing = total.saturating_sub(positions.iter().sum());
    for _ in 0..missing {
        let Some(Reverse((_, index))) = heap.pop() else { break };
        positions[index] += 1;
        heap.extend(next(index, positions[index]));
    }
    positions
}

/// Removes partition replicas one at a time from the node or zone with the highest load per weight, until at
/// most `total` remain.
fn release_until(mut positions: Vec<u64>, allocations: &[Allocation], total: u64) -> Vec<u64> {
    let next = |index: usize, positions: u64| {
        let has_some = positions > allocations[index].min && allocations[index].weight > 0;
        has_some.then(|| (Ratio { positions, weight: allocations[index].weight }, index))
    };
    let mut heap: BinaryHeap<_> =
        positions.iter().enumerate().filter_map(|(index, positions)| next(index, *positions)).collect();
    let too_many = positions.iter().sum::<u64>().saturating_sub(total);
    for _ in 0..too_many {
        let Some((_, index)) = heap.pop() else { break };
        positions[index] -= 1;
        heap.extend(next(index, positions[index]));
    }
    positions
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    const fn allocation(weight: u64, current: u64) -> Allocation {
        Allocation { weight, min: 0, max: 100, current }
    }

    #[test]
    fn apportion_minimizes_max_load_per_weight() {
        // The exact shares are 1.43, 1.43 and 7.14. Largest remainders would give the first a load of 2 per
        // weight.
        assert_eq!(apportion(10, &[allocation(1, 0), allocation(1, 0), allocation(5, 0)]), [1, 1, 8]);
        assert_eq!(apportion(3, &[allocation(0, 0), allocation(1, 0), allocation(2, 0)]), [0, 1, 2]);
    }

    #[test]
    fn apportion_keeps_current_allocation_where_possible() {
        // One of the three must have three positions, so the current allocation is kept.
        assert_eq!(apportion(7, &[allocation(1, 2), allocation(1, 3), allocation(1, 2)]), [2, 3, 2]);
        // When a fourth node joins, each node gives up its positions beyond two.
        assert_eq!(
            apportion(8, &[allocation(1, 3), allocation(1, 3), allocation(1, 2), allocation(1, 0)]),
            [2, 2, 2, 2]
        );
    }

    #[test]
    fn apportion_respects_min_and_max() {
        let bounded = |min, max| Allocation { weight: 1, min, max, current: 0 };
        assert_eq!(apportion(9, &[bounded(0, 2), bounded(5, 9), bounded(0, 9)]), [2, 5, 2]);
        assert_eq!(apportion(9, &[bounded(0, 2), bounded(0, 3)]), vec![2, 3]);
        assert_eq!(apportion(1, &[bounded(2, 2), bounded(1, 3)]), vec![2, 1]);
    }
}
