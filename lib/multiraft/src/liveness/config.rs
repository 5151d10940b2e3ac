//! The settings of store liveness.

use std::time::Duration;

/// The settings of store liveness. All stores should have the same settings. At least, no store may have a
/// `support_duration` that is longer than the `promise_max` of another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LivenessConfig {
    /// The time between two requests for support to the same store.
    pub heartbeat_interval: Duration,
    /// The duration of the support that a store requests. The network, two disks and the drift margin use up part of
    /// this time, and the rest must be much longer than `heartbeat_interval`. After a leader fails, its ranges have no
    /// leader for about this long.
    pub support_duration: Duration,
    /// A store stops relying on support this much earlier than the supporter may withdraw it.
    /// [`LivenessConfig::drift_ppm_max`] returns the difference between two clocks that this margin covers.
    pub drift_margin: Duration,
    /// The longest promise that this store gives. It ignores requests for longer ones.
    pub promise_max: Duration,
}

impl Default for LivenessConfig {
    /// Settings for a local network: a request for one second of support every 200 ms, and clocks that drift by up to
    /// half a percent.
    fn default() -> LivenessConfig {
        LivenessConfig {
            heartbeat_interval: Duration::from_millis(200),
            support_duration: Duration::from_millis(1_000),
            drift_margin: Duration::from_millis(10),
            promise_max: Duration::from_secs(60),
        }
    }
}

impl LivenessConfig {
    /// Checks that the settings are valid.
    ///
    /// # Errors
    /// A sentence that names the invalid setting.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.heartbeat_interval.is_zero() {
            return Err("heartbeat_interval is zero");
        }
        if self.support_duration > self.promise_max {
            return Err("support_duration is above promise_max");
        }
        if self.drift_ppm_max() < Self::DRIFT_PPM_MIN {
            return Err("drift_margin is below 2 x 500 ppm of support_duration");
        }
        if self.drift_margin + 2 * self.heartbeat_interval > self.support_duration {
            return Err(
                "support_duration is shorter than two heartbeat_intervals and drift_margin",
            );
        }
        Ok(())
    }

    /// The drift that every configuration must cover: the rate at which NTP may slew a clock.
    pub const DRIFT_PPM_MIN: u64 = 500;

    /// The drift that the margin covers, in parts per million. No clock may run faster or slower than true time by
    /// more than this.
    ///
    /// With a drift of r, a promise of duration D ends no earlier than D / (1 + r) of true time after it was given.
    /// The other store relies on it for at most (D - margin) / (1 - r).
    #[must_use]
    pub fn drift_ppm_max(&self) -> u64 {
        let (margin, duration) = (self.drift_margin.as_nanos(), self.support_duration.as_nanos());
        if margin >= duration {
            return 0;
        }
        u64::try_from(margin * 1_000_000 / (2 * duration - margin)).unwrap_or(u64::MAX)
    }

    /// How often a store shows a distant peer that it is up.
    #[must_use]
    pub fn presence_interval(&self) -> Duration {
        2 * self.support_duration
    }

    /// How long a store relies on support, from the time at which it sent the request.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn counted(&self) -> Duration {
        // broken IgnoresClockDrift: return self.support_duration;
        self.support_duration.saturating_sub(self.drift_margin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid_and_cover_half_a_percent() {
        let config = LivenessConfig::default();
        assert_eq!(Ok(()), config.check());
        assert!((5_000..5_100).contains(&config.drift_ppm_max()), "{}", config.drift_ppm_max());
    }

    /// D / (1 + r) >= (D - margin) / (1 - r) holds for the returned drift, but not for a slightly larger one.
    #[test]
    fn the_covered_drift_is_exact() {
        for (duration_ms, margin_ms) in [(1_000, 10), (3_000, 300), (900, 1), (2_000, 900)] {
            let config = LivenessConfig {
                support_duration: Duration::from_millis(duration_ms),
                drift_margin: Duration::from_millis(margin_ms),
                ..LivenessConfig::default()
            };
            let (d, m) = (u128::from(duration_ms), u128::from(margin_ms));
            let safe = |ppm: u128| d * (1_000_000 - ppm) >= (d - m) * (1_000_000 + ppm);
            let ppm = u128::from(config.drift_ppm_max());
            assert!(safe(ppm) && !safe(ppm + 1), "{duration_ms} {margin_ms} {ppm}");
        }
    }

    #[test]
    fn invalid_settings_are_named() {
        let with = |change: fn(&mut LivenessConfig)| {
            let mut config = LivenessConfig::default();
            change(&mut config);
            config.check().expect_err("the settings are invalid")
        };
        assert!(with(|c| c.heartbeat_interval = Duration::ZERO).contains("heartbeat_interval"));
        assert!(with(|c| c.drift_margin = Duration::ZERO).contains("drift_margin"));
        assert!(with(|c| c.drift_margin = Duration::from_secs(2)).contains("drift_margin"));
        assert!(with(|c| c.promise_max = Duration::ZERO).contains("promise_max"));
        assert!(with(|c| c.heartbeat_interval = Duration::from_millis(600)).contains("two"));
    }
}
