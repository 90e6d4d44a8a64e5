//! The replicated data types (`docs/crdts.md`). [`state`] defines their merge, and [`apply`] their write path.

pub(crate) mod apply;
pub(crate) mod copy_view;
pub(crate) mod count;
pub(crate) mod element;
pub(crate) mod excerpt;
pub(crate) mod executor;
pub(crate) mod horizon;
pub(crate) mod layers;
pub(crate) mod layout;
pub(crate) mod patch;
pub(crate) mod read;
pub(crate) mod state;
