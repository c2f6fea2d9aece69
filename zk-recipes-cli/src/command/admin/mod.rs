//! Commands that monitor and configure an ensemble.

pub(crate) mod data_files;
pub(crate) mod four_letter_word;
pub(crate) mod info;
pub(crate) mod quota;
pub(crate) mod reconfig;
pub(crate) mod stats;
pub(crate) mod status;
pub(crate) mod top;
