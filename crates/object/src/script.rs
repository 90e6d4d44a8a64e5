//! Scripts, which are programs that read and write one CRDT key.
//!
//! This crate only transports a script. The key's coordinator hands it to an interpreter, together with a
//! private copy of the key ([`CrdtWrite`](crate::CrdtWrite)). Only the resulting state is replicated, so a
//! script need not be deterministic.

use bytes::Bytes;
use gramme_base::{ClusterVersion, Codec, DecodeError};

/// A Lua script or a Redis transaction that runs atomically on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Script {
    pub program: Program,
    /// Whether the replies are encoded in RESP3 instead of RESP2.
    pub is_resp3: bool,
    pub client: ScriptClient,
    /// Whether the client's node can run the script again with locks. A Lua script that reaches a second key that it has
    /// declared then has no reply, instead of an error.
    pub can_lock: bool,
}

/// The origin of a script. It grants no permissions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScriptClient {
    /// The number of the user to which the script's time is charged.
    pub user: u64,
    /// The number of the connection to which the script's time is charged.
    pub connection: u64,
    /// The supported version of the client's node. If it is higher than the coordinator's, it may know more commands.
    pub supported_version: ClusterVersion,
    /// The Unix time in microseconds with which the client's node has run the script to find its key.
    pub planned_at_us: u64,
}

/// The code of a [`Script`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Program {
    /// Lua source code with the values of `KEYS` and `ARGV`. Has one reply.
    Lua { source: Bytes, keys: Vec<Bytes>, arguments: Vec<Bytes> },
    /// Redis commands, each with its arguments. Has one reply per command.
    ///
    /// If a command is aborted, nothing is changed, and the replies are an empty string and the error's reply.
    Transaction { commands: Vec<Vec<Bytes>>, version: RequiredVersion },
}

/// The cluster version that the commands of a transaction need. Any message that contains it needs that version too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequiredVersion(pub ClusterVersion);

impl Codec for RequiredVersion {
    const MIN_SIZE: usize = ClusterVersion::MIN_SIZE;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.0.encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        ClusterVersion::decode_from(input).map(Self)
    }

    fn required_version(&self) -> ClusterVersion {
        self.0
    }
}

gramme_base::structs! {
    Script { program: Program, is_resp3: bool, client: ScriptClient; can_lock: bool => SECOND }
    ScriptClient { user: u64, connection: u64, supported_version: ClusterVersion, planned_at_us: u64 }
}
gramme_base::enums! { Program { Lua { source, keys, arguments } = 0, Transaction { commands, version } = 1 } }

impl Script {
    /// Returns the size of the code and its arguments in memory, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        let size =
            |words: &Vec<Bytes>| words.iter().map(|word| word.len() + size_of::<Bytes>()).sum::<usize>();
        match &self.program {
            Program::Lua { source, keys, arguments } => source.len() + size(keys) + size(arguments),
            Program::Transaction { commands, .. } => commands.iter().map(size).sum(),
        }
    }
}
