CREATE TABLE payments (
    id bigint PRIMARY KEY,
    cents bigint NOT NULL,
    state text NOT NULL DEFAULT 'open', -- open, charging, charged, declined or canceled
    token bigint NOT NULL DEFAULT 0,
    began timestamptz -- the time of the first claim
);
CREATE INDEX ON payments (id) WHERE state = 'charging';
CREATE TABLE ledger (payment bigint PRIMARY KEY, cents bigint NOT NULL);

-- Only for this service's settlements.
CREATE TABLE settlements (id bigserial PRIMARY KEY, token bigint, began timestamptz, ended timestamptz);
CREATE INDEX ON settlements (id) WHERE ended IS NULL;
ALTER TABLE ledger ADD COLUMN settlement bigint REFERENCES settlements;
CREATE INDEX ON ledger (settlement);
CREATE TABLE fences (resource varchar(512) PRIMARY KEY, token bigint NOT NULL);

-- Only for the fake provider.
CREATE TABLE provider (key text PRIMARY KEY, cents bigint NOT NULL, calls integer NOT NULL DEFAULT 1);
