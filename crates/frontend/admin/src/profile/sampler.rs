//! Records the stack of the running thread after each [`PERIOD`] of the process's processor time.
//!
//! The kernel sends `SIGPROF` to that thread. The handler may interrupt any code, so it neither allocates memory nor waits for a lock.
#![expect(unsafe_code, reason = "signal handlers and interval timers have no safe interface")]

use std::ffi::{CStr, c_int, c_void};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The processor time for which a sample stands. Go uses the same.
pub(super) const PERIOD: Duration = Duration::from_millis(10);

/// A deeper stack loses its outermost functions.
const FRAMES_MAX: usize = 128;

/// The maximum number of samples between two calls of [`Sampler::take`].
const BUFFERED_SAMPLES_MAX: usize = 1024;

/// The handler only uses the capacity that this vector already has.
static BUFFER: Mutex<Vec<Sample>> = Mutex::new(Vec::new());
static LOST_SAMPLES: AtomicU64 = AtomicU64::new(0);
/// A process has only one timer for its processor time.
static HAS_SAMPLER: AtomicBool = AtomicBool::new(false);

unsafe extern "C" {
    /// Returns the beginning of the function that contains the byte before this address, or null. It only reads the unwind tables.
    safe fn _Unwind_FindEnclosingFunction(address: *mut c_void) -> *mut c_void;
}

/// What one thread was doing.
pub(super) struct Sample {
    thread: [u8; 16],
    functions: [usize; FRAMES_MAX],
    depth: usize,
}

impl Sample {
    pub(super) fn thread(&self) -> String {
        CStr::from_bytes_until_nul(&self.thread).unwrap_or_default().to_string_lossy().into_owned()
    }

    /// The addresses at which the functions on the stack begin, the innermost first.
    pub(super) fn functions(&self) -> &[usize] {
        &self.functions[..self.depth]
    }
}

/// The right to use the timer. Dropping it stops the timer.
pub(super) struct Sampler(());

impl Sampler {
    /// Starts to record. `None` if another sampler exists.
    pub(super) fn start() -> io::Result<Option<Self>> {
        if HAS_SAMPLER.swap(true, Ordering::Acquire) {
            return Ok(None);
        }
        let sampler = Self(());
        // The unwinder may allocate memory at its first use, which must not happen in the handler.
        backtrace::trace(|_| true);
        sampler.take();
        LOST_SAMPLES.store(0, Ordering::Relaxed);
        install_handler()?;
        set_timer(PERIOD)?;
        Ok(Some(sampler))
    }

    /// Returns the samples since the last call.
    #[expect(clippy::unused_self, reason = "only the owner of the timer may take its samples")]
    pub(super) fn take(&self) -> Vec<Sample> {
        replace_buffer(Vec::with_capacity(BUFFERED_SAMPLES_MAX))
    }

    /// Stops the timer. Returns the number of samples that could not be recorded.
    #[expect(clippy::unused_self, reason = "only the owner of the timer may stop it")]
    pub(super) fn stop(&self) -> u64 {
        let _fails_only_if_it_never_ran = set_timer(Duration::ZERO);
        LOST_SAMPLES.load(Ordering::Relaxed)
    }
}

impl Drop for Sampler {
    fn drop(&mut self) {
        // The handler stays, because a signal may still be pending, and its default action ends the process.
        self.stop();
        replace_buffer(Vec::new());
        HAS_SAMPLER.store(false, Ordering::Release);
    }
}

fn replace_buffer(new: Vec<Sample>) -> Vec<Sample> {
    std::mem::replace(&mut BUFFER.lock().unwrap_or_else(PoisonError::into_inner), new)
}

fn handler_address() -> usize {
    on_signal as extern "C" fn(c_int) as usize
}

fn install_handler() -> io::Result<()> {
    // SAFETY: zeros are a valid `sigaction` with an empty mask, and the handler has the signature that its flags demand.
    let result = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = handler_address();
        action.sa_flags = libc::SA_RESTART;
        libc::sigaction(libc::SIGPROF, &raw const action, std::ptr::null_mut())
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// `period` is less than a second. Zero stops the timer.
fn set_timer(period: Duration) -> io::Result<()> {
    let time = libc::timeval { tv_sec: 0, tv_usec: period.subsec_micros().cast_signed().into() };
    let timer = libc::itimerval { it_interval: time, it_value: time };
    // SAFETY: the function only reads `timer`.
    let result =
        unsafe { libc::setitimer(libc::ITIMER_PROF, &raw const timer, std::ptr::null_mut()) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

extern "C" fn on_signal(_: c_int) {
    // SAFETY: each thread has an `errno` at this address. The interrupted code may be about to read it.
    let errno = unsafe { *libc::__errno_location() };
    // A thread that panics uses the unwinder itself, and may hold its lock.
    let is_recorded = !std::thread::panicking() && store(capture());
    if !is_recorded {
        LOST_SAMPLES.fetch_add(1, Ordering::Relaxed);
    }
    // SAFETY: as above.
    unsafe { *libc::__errno_location() = errno };
}

fn capture() -> Sample {
    let mut sample = Sample { thread: [0; 16], functions: [0; FRAMES_MAX], depth: 0 };
    // SAFETY: the name of a thread has at most 16 bytes.
    unsafe { libc::prctl(libc::PR_GET_NAME, sample.thread.as_mut_ptr()) };
    // The interrupted code begins two frames after the handler. Between them is the code that returns from a signal.
    let mut frames_after_handler: Option<usize> = None;
    let visit = |frame: &backtrace::Frame| {
        frames_after_handler = match frames_after_handler {
            Some(count) => Some(count + 1),
            None => (frame.symbol_address().addr() == handler_address()).then_some(0),
        };
        if frames_after_handler >= Some(2) && !frame.ip().is_null() {
            // A caller's address is behind its call. But the interrupted function may be at its very first instruction.
            let address = frame.ip().wrapping_byte_add(usize::from(sample.depth == 0));
            sample.functions[sample.depth] = _Unwind_FindEnclosingFunction(address).addr();
            sample.depth += 1;
        }
        sample.depth < FRAMES_MAX
    };
    // SAFETY: on Linux, several threads may use the unwinder at once. The lock of `backtrace::trace` only protects other systems.
    unsafe { backtrace::trace_unsynchronized(visit) };
    sample
}

fn store(sample: Sample) -> bool {
    let Ok(mut buffer) = BUFFER.try_lock() else { return false };
    let has_space = buffer.len() < buffer.capacity();
    if has_space {
        buffer.push(sample);
    }
    has_space
}
