//! Options of etcd that have no effect in Quorate.

use super::flags::Flags;

/// Options that Quorate also supports with their former names, from when they were experimental in etcd.
const SUPPORTED_FORMER_NAMES: [&str; 4] = [
    "experimental-corrupt-check-time",
    "experimental-initial-corrupt-check",
    "experimental-snapshot-catchup-entries",
    "experimental-watch-progress-notify-interval",
];

/// Returns a warning for each given option that has no effect.
///
/// # Errors
/// If an option is invalid, or if it is not safe to ignore it.
pub(crate) fn warnings(flags: &Flags) -> Result<Vec<String>, String> {
    let ignored = flags.ignored_options().into_iter();
    let ignored = ignored.filter(|(flag, _)| !SUPPORTED_FORMER_NAMES.contains(flag));
    let warnings: Vec<String> = ignored
        .map(|(flag, value)| {
            format!("--{flag}={value} is ignored, because Quorate has no such setting")
        })
        .collect();
    match flags.proxy.as_deref() {
        None | Some("off" | "") => Ok(warnings),
        Some(other) => {
            Err(format!("--proxy={other}: Quorate has no proxy mode, remove this option"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_without_effect_are_reported() {
        let found = |change: fn(&mut Flags)| {
            let mut flags = Flags::default();
            change(&mut flags);
            warnings(&flags)
        };
        assert_eq!(found(|_| {}), Ok(Vec::new()));
        let logger = found(|flags| flags.logger = Some("zap".into())).unwrap();
        assert_eq!(logger, ["--logger=zap is ignored, because Quorate has no such setting"]);
        assert!(found(|flags| flags.proxy = Some("on".into())).is_err());
    }
}
