//! Adds a new node to an existing cluster with a join token.
//!
//! # Problem
//!
//! A node's identity is its certificate, which the cluster's CA must issue. If a node that finds no cluster
//! bootstrapped its own, data could silently be split between clusters. If a cluster accepted every node, any
//! machine could read the data.
//!
//! # Design
//!
//! An operator creates a *join token* on the machine of a running node and enters it on the new machine. The
//! token contains the cluster name, the CA's public key, the addresses to contact, and a short-lived secret
//! that one node can use, or as many as the operator allows. The new node generates its own key pair and
//! sends a request over QUIC. It receives a certificate, the ring and the cluster's secrets. It owns no
//! partitions until a plan assigns some.
//!
//! A token is bound to the public keys that redeem it. A node that did not receive the response can therefore
//! retry, but no additional node can use the token.
//!
//! | Module | Contents |
//! |---|---|
//! | `token` | The text encoding of a join token |
//! | `tokens` | The valid join tokens, stored as files; write access to their directory allows creating tokens |
//! | `client` | Sends a join request, which `gramme-runtime` serves |
//!
//! By default, every node has the CA key, so that it can admit other nodes and renew its own certificate.
//! Access to a node's files therefore allows creating nodes. Protect these files like the data itself.

pub mod client;
pub mod token;
pub mod tokens;
