//! Runs each example as its documentation says, and checks the code in README.md.

mod run;
mod sigterm;

mod client_readme;
mod partitions;
mod payments;
mod readme;
mod recipes;
mod sdk_docs;
mod simultaneous;
mod single_process;
