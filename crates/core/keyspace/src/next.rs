//! The write batches and the hash of the [next version](next), which only tests have.

use bytes::Bytes;
use cluster_version::{ClusterVersion, next};

use crate::kv::write_batch::MalformedWriteBatch;

const VERSION_TAG: u8 = 6;

#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn write_batch(active: ClusterVersion, encoded: Bytes) -> Bytes {
    let is_active = active >= next::VERSION;
    // broken WritesNewFieldTooEarly: let is_active = next::is_running();
    if is_active { next::seal(&encoded, VERSION_TAG).into() } else { encoded }
}

pub(crate) fn check_write_batch(version: u32, bytes: &[u8]) -> Result<(), MalformedWriteBatch> {
    if ClusterVersion::new(version) < next::VERSION || next::is_sealed(bytes) {
        Ok(())
    } else {
        Err(MalformedWriteBatch::Encoding("its seal is wrong".to_owned()))
    }
}

#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn hash(of_check: ClusterVersion, hash: u32) -> u32 {
    let is_new = of_check >= next::VERSION;
    // broken HashesWithNewestFunction: let is_new = next::is_running();
    if is_new { !hash } else { hash }
}
