//! The program behind `cargo xtask`.

fn main() -> std::process::ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    xtask::exit_code(xtask::dispatch(&args))
}
