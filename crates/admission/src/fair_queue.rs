//! A queue that divides a server's time fairly among its clients.
//!
//! In a queue that serves items in order of arrival, a client with many long items delays all others. This queue
//! serves the client that has recently used the least time, as in start-time fair queuing (Goyal, Vin and Cheng,
//! SIGCOMM 1996). Clients can be nested, such as the connections of a user.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// A queue whose clients take turns, according to the time that their items have used.
///
/// A client is a path of numbers. The time is divided equally among the first numbers, each of those shares among the
/// second numbers, and so on. All paths must have the same length. Each operation takes time linear in the number of
/// clients that have items or have recently used time.
///
/// ```
/// use std::time::Duration;
/// use gramme_admission::FairQueue;
/// let mut queue = FairQueue::default();
/// queue.push(&[1], "long");
/// queue.push(&[1], "also long");
/// assert_eq!(queue.pop(), Some("long"));
/// queue.push(&[2], "short");
/// queue.charge(&[1], Duration::from_secs(1));
/// assert_eq!(queue.pop(), Some("short"));
/// ```
#[derive(Debug)]
pub struct FairQueue<T> {
    /// The virtual time up to which this client has been served.
    served_until: Duration,
    /// The virtual time at which a new one of `clients` starts.
    now: Duration,
    clients: BTreeMap<u64, Self>,
    items: VecDeque<T>,
    /// The number of items here and in `clients`.
    len: usize,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        let (served_until, now) = Default::default();
        Self { served_until, now, clients: BTreeMap::new(), items: VecDeque::new(), len: 0 }
    }
}

impl<T> FairQueue<T> {
    /// Returns the number of items.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Returns `true` if there are no items.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Appends an item to the queue of `client`.
    pub fn push(&mut self, client: &[u64], item: T) {
        self.len += 1;
        match client.split_first() {
            Some((first, rest)) => self.client(*first).push(rest, item),
            None => self.items.push_back(item),
        }
    }

    /// Removes the oldest item of the client whose turn it is.
    pub fn pop(&mut self) -> Option<T> {
        self.len = self.len.checked_sub(1)?;
        let waiting = self.clients.values_mut().filter(|client| !client.is_empty());
        let Some(next) = waiting.min_by_key(|client| (client.served_until, client.len)) else {
            return self.items.pop_front();
        };
        let item = next.pop();
        let now = next.served_until;
        self.advance_to(now);
        item
    }

    /// Removes the newest item of the client that has the most, to make room for others.
    pub fn pop_excess(&mut self) -> Option<T> {
        self.len = self.len.checked_sub(1)?;
        match self.clients.values_mut().max_by_key(|client| client.len) {
            Some(longest) => longest.pop_excess(),
            None => self.items.pop_back(),
        }
    }

    /// Records that an item of `client` has used `time`.
    pub fn charge(&mut self, client: &[u64], time: Duration) {
        let Some((first, rest)) = client.split_first() else { return };
        let client = self.client(*first);
        client.served_until += time;
        client.charge(rest, time);
        // Otherwise, a series of new clients could keep the others from ever having a turn.
        let others =
            self.clients.iter().filter(|(number, other)| *number != first && !other.is_empty()).count();
        self.advance_to(self.now + time / (others as u32 + 1));
    }

    fn client(&mut self, number: u64) -> &mut Self {
        let served_until = self.now;
        self.clients.entry(number).or_insert_with(|| Self { served_until, ..Self::default() })
    }

    /// Advances the virtual time, and forgets the clients that no longer differ from new ones.
    fn advance_to(&mut self, time: Duration) {
        self.now = self.now.max(time);
        self.clients.retain(|_, client| !client.is_empty() || client.served_until > self.now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Serves `count` items, each of which is its client and its duration in milliseconds. Returns their clients.
    fn serve(queue: &mut FairQueue<([u64; 2], u64)>, count: usize) -> Vec<[u64; 2]> {
        let next = || {
            let (client, millis) = queue.pop()?;
            queue.charge(&client, Duration::from_millis(millis));
            Some(client)
        };
        std::iter::from_fn(next).take(count).collect()
    }

    #[test]
    fn users_share_time_equally_regardless_of_connection_count() {
        let mut queue = FairQueue::default();
        for number in 0..1_000 {
            queue.push(&[1, number % 50], ([1, number % 50], 20));
            queue.push(&[2, 0], ([2, 0], 1));
        }
        assert_eq!(serve(&mut queue, 210).iter().filter(|[user, _]| *user == 1).count(), 10);
    }

    #[test]
    fn idle_connection_overtakes_busy_connections_of_same_user() {
        let mut queue = FairQueue::default();
        for number in 0..1_000 {
            queue.push(&[1, number % 8], ([1, number % 8], 20));
        }
        for _ in 0..20 {
            serve(&mut queue, 11);
            queue.push(&[1, 99], ([1, 99], 1));
            assert!(serve(&mut queue, 8).contains(&[1, 99]));
        }
    }

    #[test]
    fn new_clients_neither_starve_old_client_nor_accumulate() {
        let mut queue = FairQueue::default();
        let mut turns = 0;
        for _ in 0..1_000 {
            queue.push(&[0, 0], ([0, 0], 5));
        }
        for user in 1..1_000 {
            // One new client is always waiting.
            if queue.len() == 1_000 - turns {
                queue.push(&[user, 0], ([user, 0], 5));
            }
            turns += usize::from(serve(&mut queue, 1) == [[0, 0]]);
        }
        assert!(turns > 400 && queue.clients.len() < 10, "{turns} turns, {} clients", queue.clients.len());
    }

    #[test]
    fn longest_queue_drops_newest_item() {
        let mut queue = FairQueue::default();
        for (client, item) in [(1, 'a'), (1, 'b'), (2, 'c')] {
            queue.push(&[client], item);
        }
        assert_eq!((queue.pop_excess(), queue.len()), (Some('b'), 2));
    }
}
