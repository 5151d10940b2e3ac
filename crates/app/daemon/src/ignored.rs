//! Options of etcd that have no effect in Quorate.

use super::feature_gates;
use super::flags::Flags;

/// Returns a warning for each given option that has no effect.
///
/// # Errors
/// If it is not safe to ignore an option.
pub(crate) fn warnings(flags: &Flags) -> Result<Vec<String>, String> {
    if let Some(mode) = flags.proxy.as_deref().filter(|mode| !matches!(*mode, "off" | "")) {
        return Err(format!("--proxy={mode}: Quorate has no proxy mode, remove this option"));
    }
    // Without it, each member would begin a cluster of its own.
    if flags.discovery.as_deref().is_some_and(|url| !url.is_empty()) {
        return Err("--discovery: Quorate has no discovery of version 2. Use --initial-cluster, \
                    --discovery-srv or --discovery-token"
            .to_owned());
    }
    let ignored = flags.ignored_options().into_iter();
    let ignored = ignored.filter(|(flag, _)| feature_gates::of_former_option(flag).is_none());
    let warning =
        |(flag, value)| format!("--{flag}={value} is ignored, because Quorate has no such setting");
    Ok(ignored.map(warning).collect())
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
        assert!(found(|flags| flags.discovery = Some("https://d.example/1".into())).is_err());
    }
}
