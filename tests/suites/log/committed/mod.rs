//! Reading of committed records: last stable offset, transaction indexes, aborted transactions.

mod cases;
mod corpus;
mod faults;
mod logs;
mod random;
mod run;
mod threads;
