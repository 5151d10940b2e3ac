//! Measures where this process spends its processor time, and writes the result in the format of pprof.
//!
//! `sampler` records stacks, and this module counts the equal ones. The names of the functions come from the symbols of the binary, so
//! a reader needs only the profile. A function that the compiler has inlined counts for its caller.

mod format;
mod sampler;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::{Duration, Instant};

use api::Failure;
use api::monitor::unix_time;
use api::pool::run_blocking;
use flate2::write::GzEncoder;
use keyspace::Code;
use prost::Message as _;
use proto::quorate::v1 as pb;

use self::format::{Function, Label, Line, Location, Mapping, Profile, Sample, ValueType};
use self::sampler::{PERIOD, Sampler};

/// How often the buffer of the sampler is emptied. At this interval it suffices for 100 busy cores.
const TAKE_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum number of different stacks, each of up to 1 KiB. Further ones keep only their innermost function.
const STACKS_MAX: usize = 10_000;

/// The id of the only mapping.
const BINARY: u64 = 1;

/// Measures for this time. Dropping the future ends the measurement.
pub(crate) async fn measure(duration: Duration) -> Result<pb::ProfileResponse, Failure> {
    let sampler = Sampler::start()
        .map_err(|error| Failure::internal(format!("quorate: cannot start a profile: {error}")))?
        .ok_or_else(|| {
            Failure::new(Code::FailedPrecondition, "quorate: this node already measures a profile")
        })?;
    tracing::info!(?duration, "measuring a CPU profile");
    let began = Instant::now();
    let mut builder = Builder::new(unix_time());
    let mut stacks = Stacks::default();
    while let Some(left) = duration.checked_sub(began.elapsed()) {
        tokio::time::sleep(left.min(TAKE_INTERVAL)).await;
        for sample in sampler.take() {
            stacks.add(sample.thread(), sample.functions());
        }
    }
    let lost_samples = sampler.stop();
    builder.profile.duration_nanos = nanos(began.elapsed());
    run_blocking(move || {
        // The look-up of names takes a lock that the unwinder may need. So the next profile must not begin yet.
        let _sampler = sampler;
        builder.comment(&format!("Quorate {}; {lost_samples} samples were lost", api::version()));
        for ((thread, functions), &count) in &stacks.0 {
            builder.add(thread, functions, count);
        }
        backtrace::clear_symbol_cache();
        let profile = builder.finish().map_err(|error| Failure::internal(error.to_string()))?;
        Ok(pb::ProfileResponse { profile: profile.into(), samples: stacks.0.values().sum() })
    })
    .await?
}

/// The number of samples for each thread and stack.
#[derive(Default)]
struct Stacks(BTreeMap<(String, Vec<usize>), u64>);

impl Stacks {
    fn add(&mut self, thread: String, functions: &[usize]) {
        let mut key = (thread, functions.to_vec());
        if self.0.len() >= STACKS_MAX && !self.0.contains_key(&key) {
            key.1 = functions.first().copied().into_iter().collect();
        }
        *self.0.entry(key).or_default() += 1;
    }
}

fn nanos(time: Duration) -> u64 {
    time.as_nanos().try_into().unwrap_or(u64::MAX)
}

/// The name of the function that begins at this address, without its hash.
fn name_of(function: usize) -> String {
    let mut name = None;
    // `resolve` expects a return address, and subtracts one from it.
    backtrace::resolve(std::ptr::without_provenance_mut(function.wrapping_add(1)), |symbol| {
        name = symbol.name().map(|name| format!("{name:#}"));
    });
    name.unwrap_or_else(|| "[unknown]".to_owned())
}

/// Fills the tables of a profile.
#[derive(Default)]
struct Builder {
    profile: Profile,
    /// The index of each text.
    texts: BTreeMap<String, u64>,
    /// For each address, the id of both its location and its function.
    ids: BTreeMap<usize, u64>,
}

impl Builder {
    fn new(began: Duration) -> Self {
        let mut new = Self::default();
        new.text("");
        let count = ValueType { kind: new.text("samples"), unit: new.text("count") };
        let time = ValueType { kind: new.text("cpu"), unit: new.text("nanoseconds") };
        let filename = new.text("quorate");
        new.profile.sample_type = vec![count, time];
        new.profile.mapping = vec![Mapping { id: BINARY, filename, has_functions: true }];
        new.profile.period_type = Some(time);
        new.profile.period = nanos(PERIOD);
        new.profile.time_nanos = nanos(began);
        new
    }

    fn text(&mut self, text: &str) -> u64 {
        let table = &mut self.profile.string_table;
        *self.texts.entry(text.to_owned()).or_insert_with(|| {
            table.push(text.to_owned());
            table.len() as u64 - 1
        })
    }

    fn comment(&mut self, text: &str) {
        let text = self.text(text);
        self.profile.comment.push(text);
    }

    fn location(&mut self, function: usize) -> u64 {
        if let Some(&id) = self.ids.get(&function) {
            return id;
        }
        let id = self.ids.len() as u64 + 1;
        self.ids.insert(function, id);
        let name = self.text(&name_of(function));
        self.profile.function.push(Function { id, name });
        let line = vec![Line { function_id: id }];
        self.profile.location.push(Location { id, mapping_id: BINARY, line });
        id
    }

    fn add(&mut self, thread: &str, functions: &[usize], count: u64) {
        let location_id = functions.iter().map(|&function| self.location(function)).collect();
        let label = vec![Label { key: self.text("thread"), text: self.text(thread) }];
        let value = vec![count, count * nanos(PERIOD)];
        self.profile.sample.push(Sample { location_id, value, label });
    }

    fn finish(self) -> std::io::Result<Vec<u8>> {
        let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(&self.profile.encode_to_vec())?;
        encoder.finish()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    static IS_DONE: AtomicBool = AtomicBool::new(false);

    /// Also allocates and unwinds, which the signal handler must be able to interrupt.
    #[inline(never)]
    fn keep_busy() {
        while !IS_DONE.load(Ordering::Relaxed) {
            for size in 0..100 {
                std::hint::black_box(vec![1_u8; size]);
            }
            std::panic::catch_unwind(|| std::panic::resume_unwind(Box::new(()))).unwrap_err();
        }
    }

    /// The stacks of the thread `busy`, as names.
    fn busy_stacks(response: &pb::ProfileResponse) -> Vec<Vec<String>> {
        let mut encoded = Vec::new();
        flate2::read::GzDecoder::new(&response.profile[..]).read_to_end(&mut encoded).unwrap();
        let profile = Profile::decode(&encoded[..]).unwrap();
        let text = |index: u64| profile.string_table[usize::try_from(index).unwrap()].clone();
        let name = |&id: &u64| text(profile.function.iter().find(|one| one.id == id).unwrap().name);
        let busy = profile.sample.iter().filter(|sample| text(sample.label[0].text) == "busy");
        busy.map(|sample| sample.location_id.iter().map(name).collect()).collect()
    }

    #[tokio::test]
    async fn a_profile_names_the_busy_function_and_only_one_runs_at_a_time() {
        let busy = std::thread::Builder::new().name("busy".into()).spawn(keep_busy).unwrap();
        tokio::select! {
            biased;
            _ = measure(Duration::from_secs(300)) => panic!("the first profile has ended"),
            second = measure(PERIOD) => assert!(second.unwrap_err().message.contains("already")),
        }
        // The first profile was dropped, so another one may begin. On a loaded machine, the thread may get no time at first.
        let mut stacks = Vec::new();
        for _ in 0..100 {
            stacks.extend(busy_stacks(&measure(20 * PERIOD).await.unwrap()));
            if !stacks.is_empty() {
                break;
            }
        }
        IS_DONE.store(true, Ordering::Relaxed);
        busy.join().unwrap();
        let names = stacks.concat();
        assert!(names.iter().any(|name| name.ends_with("tests::keep_busy")), "{names:?}");
        assert!(!names.iter().any(|name| name.contains("sampler::")), "{names:?}");
    }

    #[test]
    fn above_the_limit_new_stacks_keep_only_their_innermost_function() {
        let mut stacks = Stacks::default();
        for caller in 0..2 * STACKS_MAX {
            stacks.add(String::new(), &[7, caller]);
        }
        stacks.add(String::new(), &[7, 0]);
        assert_eq!(stacks.0.len(), STACKS_MAX + 1);
        assert_eq!(stacks.0[&(String::new(), vec![7])], STACKS_MAX as u64);
        assert_eq!(stacks.0[&(String::new(), vec![7, 0])], 2);
    }
}
