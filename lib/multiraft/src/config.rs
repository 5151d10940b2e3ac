//! The settings of a store, including all its limits.

use std::time::Duration;

use crate::liveness;

/// The settings of a store.
#[derive(Clone, Debug)]
pub struct Config {
    /// The settings of store liveness. Without them, followers do not support leaders, and every leader depends on
    /// heartbeats and election timeouts.
    pub liveness: Option<liveness::LivenessConfig>,
    /// The maximum number of campaigns that begin in one wave. Also the maximum number of replicas that one wave
    /// notifies of changes between stores.
    pub campaigns_per_wave: usize,
    /// The average time between two waves. The actual time varies by up to a quarter.
    pub wave_interval: Duration,
    /// The maximum number of concurrent elections that this store has started. The limit is lower while elections are
    /// slow.
    pub elections_at_once_max: usize,
    /// How often a replica campaigns again after it lost an election to replace a leader whose store is gone. Its
    /// voters may not have withdrawn their support yet. After the last attempt, the replica waits for its election
    /// timeout.
    pub campaign_retries: u8,
    /// The time between these attempts.
    pub campaign_retry_interval: Duration,
}

impl Default for Config {
    /// Settings for 100,000 replicas. If elections are fast enough, 25,600 campaigns begin per second. So when one of
    /// three stores fails, each of the others has begun its 17,000 campaigns within 0.7 s.
    fn default() -> Config {
        Config {
            liveness: None,
            campaigns_per_wave: 256,
            wave_interval: Duration::from_millis(10),
            elections_at_once_max: 8_192,
            campaign_retries: 4,
            campaign_retry_interval: Duration::from_millis(100),
        }
    }
}

impl Config {
    /// Checks that the settings are valid.
    ///
    /// # Errors
    /// A sentence that names the invalid setting.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.campaigns_per_wave == 0 {
            return Err("campaigns_per_wave is zero");
        }
        if self.wave_interval.is_zero() {
            return Err("wave_interval is zero");
        }
        if self.elections_at_once_max == 0 {
            return Err("elections_at_once_max is zero");
        }
        self.liveness.as_ref().map_or(Ok(()), liveness::LivenessConfig::check)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_are_named() {
        assert_eq!(Ok(()), Config::default().check());
        let waves = Config { campaigns_per_wave: 0, ..Config::default() };
        assert!(waves.check().is_err_and(|error| error.contains("campaigns_per_wave")));
        let interval = Config { wave_interval: Duration::ZERO, ..Config::default() };
        assert!(interval.check().is_err_and(|error| error.contains("wave_interval")));
        let elections = Config { elections_at_once_max: 0, ..Config::default() };
        assert!(elections.check().is_err_and(|error| error.contains("elections_at_once_max")));
    }
}
