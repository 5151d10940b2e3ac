//! Applies the commands of a run again, at a later real time.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::failure::{broken, without_panic};
use crate::observed::{Applied, apply};
use crate::{Failure, Workload};

#[derive(Default)]
pub(crate) struct Replay {
    pub(crate) seed: u64,
    pub(crate) log: BTreeMap<u64, Applied>,
}

impl Replay {
    #[expect(
        clippy::disallowed_methods,
        reason = "real time passes, to find a machine that reads it"
    )]
    pub(crate) fn check<M: Workload>(&self, pause: Duration) -> Result<(), Failure> {
        std::thread::sleep(pause);
        let mut steps = Vec::new();
        let result = without_panic(|| {
            let mut machine = M::default();
            for (&index, first) in &self.log {
                steps.push(first.text.clone());
                let again = apply(&mut machine, index, &first.command)
                    .map_err(|error| broken("no-error", error))?;
                if again != *first {
                    let what = format!(
                        "a replica {first}, but {pause:?} later it {again}. Does it read a clock?"
                    );
                    return Err(broken("deterministic", what));
                }
            }
            Ok(())
        });
        result.map_err(|broken| Failure::new(self.seed, broken, steps))
    }
}
