//! The SQL that fences the tables in `schema.sql`.
//!
//! A holder first *claims* its data by recording its token, and only then reads. Each write
//! requires that this token is still the recorded one, and locks the row that stores it. A former
//! holder's write therefore either commits before the claim, and the new holder reads it, or is
//! rejected.
//!
//! This relies on PostgreSQL's default isolation level, READ COMMITTED: a statement that locks a
//! row checks its condition again on the row's latest version. The stricter levels are safe too,
//! but fail with a serialization error instead.
//!
//! Each statement commits by itself. In a longer transaction, a paused holder would keep the row
//! locked, and block its successor until `idle_in_transaction_session_timeout`.

use anyhow::{Context as _, Result, ensure};
use tokio_postgres::Client;
use zk_recipes::guard::FencingToken;

pub const STALE: &str = "a later holder has taken over, so nothing was written";

/// Records `token` for an account, and returns the balance as of that moment.
pub async fn claim_account(db: &Client, id: i64, token: FencingToken) -> Result<i64> {
    let claim = "INSERT INTO accounts (id, token) VALUES ($1, $2)
                 ON CONFLICT (id) DO UPDATE SET token = $2 WHERE accounts.token <= $2
                 RETURNING balance";
    let row = db.query_opt(claim, &[&id, &i64::from(token)]).await?;
    Ok(row.context(STALE)?.get("balance"))
}

/// Sets the balance of an account that was claimed with `token`.
pub async fn set_balance(db: &Client, id: i64, token: FencingToken, balance: i64) -> Result<()> {
    let write = "UPDATE accounts SET balance = $3 WHERE id = $1 AND token = $2";
    let rows = db
        .execute(write, &[&id, &i64::from(token), &balance])
        .await?;
    ensure!(rows == 1, STALE);
    Ok(())
}

/// Records the token of a new leader. This waits for the writes that have passed the old fence.
pub async fn claim_summary(db: &Client, token: FencingToken) -> Result<()> {
    let claim = "INSERT INTO fences (name, token) VALUES ('summary', $1)
                 ON CONFLICT (name) DO UPDATE SET token = $1 WHERE fences.token <= $1";
    ensure!(db.execute(claim, &[&i64::from(token)]).await? == 1, STALE);
    Ok(())
}

pub async fn sum_balances(db: &Client) -> Result<i64> {
    let sum = "SELECT coalesce(sum(balance), 0)::bigint FROM accounts";
    Ok(db.query_one(sum, &[]).await?.get(0))
}

/// Sets the total in a summary that was claimed with `token`.
pub async fn set_total(db: &Client, token: FencingToken, total: i64) -> Result<()> {
    // Without FOR SHARE, the check would read the statement's snapshot, and a slow write could
    // commit after the next leader's claim.
    let write = "UPDATE summary SET total = $2 WHERE EXISTS
                 (SELECT FROM fences WHERE name = 'summary' AND token = $1 FOR SHARE)";
    let rows = db.execute(write, &[&i64::from(token), &total]).await?;
    ensure!(rows == 1, STALE);
    Ok(())
}
