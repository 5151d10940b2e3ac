//! The driver and its log pass, and each deliberate mistake is found. `QUORATE_SEEDS` raises the number of seeds.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod bank;
mod jobs;
mod logs;

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("QUORATE_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(200)
}
