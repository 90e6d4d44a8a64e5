//! The commands of `gramme`, one file each.

pub(crate) mod accept_data_loss;
mod apply;
pub(crate) mod backup;
pub(crate) mod bench;
pub(crate) mod buckets;
pub(crate) mod certificate;
pub(crate) mod dev;
pub(crate) mod erase;
pub(crate) mod explain;
pub(crate) mod get;
pub(crate) mod index;
pub(crate) mod init;
pub(crate) mod join;
mod key_path;
pub(crate) mod keys;
pub(crate) mod last_backup;
pub(crate) mod migrate;
pub(crate) mod plan;
pub(crate) mod put;
pub(crate) mod status;
pub(crate) mod user;
