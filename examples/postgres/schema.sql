-- A lock protects each row, so the row stores the token of its latest holder.
CREATE TABLE accounts (
    id      bigint PRIMARY KEY,
    balance bigint NOT NULL DEFAULT 0,
    token   bigint NOT NULL
);

-- A leader may write to any number of rows and tables, so its token has a row of its own.
CREATE TABLE fences (
    name  text PRIMARY KEY,
    token bigint NOT NULL
);

-- Only the leader writes the sum of all balances.
CREATE TABLE summary (total bigint NOT NULL);
INSERT INTO summary VALUES (0);
