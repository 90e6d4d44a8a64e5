//! Lets a machine join an existing cluster as a new node.
//!
//! # The problem
//!
//! A node's identity is its certificate, which somebody must issue. If a node that finds no cluster founded one, the data
//! could be split between clusters unnoticed. If a cluster accepted every node, anybody could read the data.
//!
//! # The idea
//!
//! An operator creates a *token* on the machine of a running node, and enters it on the new machine. It contains the
//! cluster's name, the authority's public key, the addresses to ask, and a secret that expires soon and can be used by one
//! node only, or by as many as the operator says. The new node creates its own key pair and sends a request over QUIC. It
//! receives a certificate, the ring and the cluster's secrets. It owns no partitions until a plan assigns some.
//!
//! A token is bound to the public keys that are used with it. So a node that did not receive the answer can ask again, but no
//! further node can use the token.
//!
//! | part | what it does |
//! |---|---|
//! | `token` | the text form of a token |
//! | `tokens` | the valid tokens, as files: anybody who can write there can create them |
//! | `client` | sends a join request; `gramme-runtime` serves it |
//!
//! Every node has the authority's key, so that each can let others join and can renew its own certificate. Anybody with a
//! node's files can therefore create nodes: protect these files like the data itself.

pub mod client;
pub mod token;
pub mod tokens;
