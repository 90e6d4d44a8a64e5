//! The commands whose traffic between sites is measured.

use anyhow::ensure;
use gramme_testkit::redis::RawClient;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

/// The number of keys that a load changes, unless it creates new ones. Few of its writes can then be coalesced.
pub(super) const KEYS: usize = 5_000;
const TTL_SECONDS: &str = "3600";

pub(super) struct Load {
    pub(super) name: &'static str,
    /// Returns the command that creates the key with this number before the load.
    pub(super) create: Option<fn(usize) -> Command>,
    /// Returns a command of the load, which may use the key with this number.
    pub(super) command: fn(usize) -> Command,
}

pub(super) const LOADS: [Load; 7] = [
    Load { name: "`SETEX`, 1 kB of JSON", create: None, command: |_| setex(&new_session(), &cart(1_000)) },
    Load { name: "`SETEX`, 20 kB of JSON", create: None, command: |_| setex(&new_session(), &cart(20_000)) },
    Load { name: "`SETEX`, 1 kB of which 16 bytes change", create: Some(rewrite), command: rewrite },
    Load {
        name: "`SETEX`, 1 kB of random bytes",
        create: None,
        command: |_| setex(&new_session(), &rand::random::<[u8; 1_000]>()),
    },
    Load {
        name: "`EXPIRE` of 20 kB",
        create: Some(|key| setex(&session(key), &cart(20_000))),
        command: |key| Command::new(["EXPIRE", &session(key), TTL_SECONDS]),
    },
    Load { name: "`INCR`", create: Some(increment), command: increment },
    Load {
        name: "`HINCRBY` in a hash of 2 kB",
        create: Some(create_hash),
        command: |key| Command::new(["HINCRBY", &format!("cart:{key}"), "n", "1"]),
    },
];

pub(super) const DELETES: Load =
    Load { name: "`DEL`", create: Some(rewrite), command: |key| Command::new(["DEL", &session(key)]) };

/// The words of a command.
pub(super) struct Command(Vec<Vec<u8>>);

impl Command {
    fn new(words: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        Self(words.into_iter().map(|word| word.as_ref().to_vec()).collect())
    }

    pub(super) fn run(&self, client: &mut RawClient) -> anyhow::Result<()> {
        let reply = client.call(&self.0)?;
        ensure!(!reply.is_error(), "a command has failed: {reply}");
        Ok(())
    }
}

fn setex(key: &str, value: &[u8]) -> Command {
    Command::new([b"SETEX", key.as_bytes(), TTL_SECONDS.as_bytes(), value])
}

/// Returns a generator that has the same results for the same key.
fn generator_of(key: usize) -> StdRng {
    StdRng::seed_from_u64(key as u64)
}

fn session(key: usize) -> String {
    format!("session:{:032x}", generator_of(key).random::<u128>())
}

fn new_session() -> String {
    format!("session:{:032x}", rand::random::<u128>())
}

/// Returns the first `bytes` bytes of a shopping cart with random items.
fn cart(bytes: usize) -> Vec<u8> {
    let item = |_| {
        json!({
            "sku": format!("sku-{}", rand::random_range(0..100_000)),
            "qty": rand::random_range(0..5),
            "price": format!("{}.99", rand::random_range(0..99)),
            "currency": "EUR",
        })
    };
    let items: Vec<_> = (0..=bytes / 50).map(item).collect();
    let mut cart = json!({ "_csrf": format!("{:032x}", rand::random::<u128>()), "cart": items }).to_string();
    cart.truncate(bytes);
    cart.into_bytes()
}

fn rewrite(key: usize) -> Command {
    let mut value: [u8; 1_000] = generator_of(key).random();
    value[500..516].copy_from_slice(&rand::random::<[u8; 16]>());
    setex(&session(key), &value)
}

fn increment(key: usize) -> Command {
    Command::new(["INCR", &format!("rate:10.0.{}.{}", key / 256, key % 256)])
}

fn create_hash(key: usize) -> Command {
    let mut command = Command::new(["HSET", &format!("cart:{key}"), "n", "0"]);
    for field in 0..20 {
        command.0.extend([format!("sku{field:02}").into_bytes(), rand::random::<[u8; 100]>().to_vec()]);
    }
    command
}
