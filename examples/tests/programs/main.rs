//! Runs each example as its documentation says, and checks the code in README.md.

mod run;
mod sigterm;

mod alone;
mod readme;
mod sdk_pages;
mod simultaneous;
