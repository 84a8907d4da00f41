//! The program `quipu`. Its code is a library, because Cargo compiles a library beside the crates
//! that it uses, but a program only after them.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    quipu::main()
}
