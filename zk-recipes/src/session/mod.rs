//! Connection state, retries and timeouts.
//!
//! | Module | Responsibility | Pure |
//! |---|---|---|
//! | [`connection`] | Connection state: connected, suspended or without a session | |
//! | [`client_views`] | Retry policies | |
//! | [`backoff`] | Delays after a rejected request | |
//! | [`wait_timeout`] | Timeouts for waiting on other clients | |
//! | [`background_result`] | Reporting errors after the caller was canceled | |
//! | [`attempt_error`] | The error of a single attempt | yes |

pub(crate) mod attempt_error;
pub(crate) mod background_result;
pub(crate) mod backoff;
pub(crate) mod client_views;
pub(crate) mod connection;
pub(crate) mod wait_timeout;
