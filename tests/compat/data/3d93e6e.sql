BEGIN TRANSACTION;
CREATE TABLE dead_delays (
    -- no id is given twice, so a row that moves finds its own free
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    -- due from then on, Unix seconds; the default is now; a column that may be NULL does not order
    retry_after REAL NOT NULL DEFAULT (julianday('now') * 86400.0 - 210866760000.0),
    -- the number of the next delivery: the first is 1
    attempt INTEGER NOT NULL DEFAULT 1,
    -- NULL or past: free; else leased until then, Unix seconds
    locked_until REAL,
    -- a JSON object
    headers TEXT,
    -- the message's bytes; last, so that the rest is read without it
    payload BLOB NOT NULL
);
CREATE TABLE dead_jobs (
    -- no id is given twice, so a row that moves finds its own free
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    -- due from then on, Unix seconds; the default is now; a column that may be NULL does not order
    retry_after REAL NOT NULL DEFAULT (julianday('now') * 86400.0 - 210866760000.0),
    -- the number of the next delivery: the first is 1
    attempt INTEGER NOT NULL DEFAULT 1,
    -- NULL or past: free; else leased until then, Unix seconds
    locked_until REAL,
    -- NULL: not finished; finished rows stay, with the time in Unix seconds
    processed_at REAL,
    -- the delivery's key
    partition_key TEXT,
    -- a JSON object
    headers TEXT,
    -- the message's bytes; last, so that the rest is read without it
    payload BLOB NOT NULL
);
INSERT INTO "dead_jobs" VALUES(2,1.57783680420098876956e+09,3,NULL,NULL,'k','{"text": "gr\u00fc\u00dfe", "binary": {"base64": "/wD+"}, "empty": "", "json": "{\"base64\": \"AA==\"}"}',X'64656164');
CREATE TABLE delays (
    -- no id is given twice, so a row that moves finds its own free
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    -- due from then on, Unix seconds; the default is now; a column that may be NULL does not order
    retry_after REAL NOT NULL DEFAULT (julianday('now') * 86400.0 - 210866760000.0),
    -- the number of the next delivery: the first is 1
    attempt INTEGER NOT NULL DEFAULT 1,
    -- NULL or past: free; else leased until then, Unix seconds
    locked_until REAL,
    -- a JSON object
    headers TEXT,
    -- the message's bytes; last, so that the rest is read without it
    payload BLOB NOT NULL
);
INSERT INTO "delays" VALUES(1,4.73143681242603302006e+09,1,NULL,'{"amqp-queue": "orders"}',X'005373C00E0B40404040404040404040A1016B005374C15D0AA10474657874A1076772C3BCC39F65A10662696E617279A003FF00FEA105656D707479A100A1046A736F6EA1127B22626173653634223A202241413D3D227DA118782D7275737473747265616D2D72657472792D636F756E74A10131005375A0076E6F7420647565');
INSERT INTO "delays" VALUES(2,1.57783682002984309202e+09,1,NULL,'{"amqp-queue": "orders"}',X'005373C00E0B40404040404040404040A1016B005374C15D0AA10474657874A1076772C3BCC39F65A10662696E617279A003FF00FEA105656D707479A100A1046A736F6EA1127B22626173653634223A202241413D3D227DA118782D7275737473747265616D2D72657472792D636F756E74A10131005375B000000100000102030405060708090A0B0C0D0E0F101112131415161718191A1B1C1D1E1F202122232425262728292A2B2C2D2E2F303132333435363738393A3B3C3D3E3F404142434445464748494A4B4C4D4E4F505152535455565758595A5B5C5D5E5F606162636465666768696A6B6C6D6E6F707172737475767778797A7B7C7D7E7F808182838485868788898A8B8C8D8E8F909192939495969798999A9B9C9D9E9FA0A1A2A3A4A5A6A7A8A9AAABACADAEAFB0B1B2B3B4B5B6B7B8B9BABBBCBDBEBFC0C1C2C3C4C5C6C7C8C9CACBCCCDCECFD0D1D2D3D4D5D6D7D8D9DADBDCDDDEDFE0E1E2E3E4E5E6E7E8E9EAEBECEDEEEFF0F1F2F3F4F5F6F7F8F9FAFBFCFDFEFF');
CREATE TABLE jobs (
    -- no id is given twice, so a row that moves finds its own free
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    -- due from then on, Unix seconds; the default is now; a column that may be NULL does not order
    retry_after REAL NOT NULL DEFAULT (julianday('now') * 86400.0 - 210866760000.0),
    -- the number of the next delivery: the first is 1
    attempt INTEGER NOT NULL DEFAULT 1,
    -- NULL or past: free; else leased until then, Unix seconds
    locked_until REAL,
    -- NULL: not finished; finished rows stay, with the time in Unix seconds
    processed_at REAL,
    -- the delivery's key
    partition_key TEXT,
    -- a JSON object
    headers TEXT,
    -- the message's bytes; last, so that the rest is read without it
    payload BLOB NOT NULL
);
INSERT INTO "jobs" VALUES(1,1.57783680348901367189e+09,2,NULL,1.57783680440655207626e+09,'k','{"text": "gr\u00fc\u00dfe", "binary": {"base64": "/wD+"}, "empty": "", "json": "{\"base64\": \"AA==\"}"}',X'646F6E65');
INSERT INTO "jobs" VALUES(3,1577836810.67404,2,NULL,NULL,'k','{"text": "gr\u00fc\u00dfe", "binary": {"base64": "/wD+"}, "empty": "", "json": "{\"base64\": \"AA==\"}"}',X'72657472696564');
INSERT INTO "jobs" VALUES(4,1.57783680647000122071e+09,1,NULL,NULL,'k','{"text": "gr\u00fc\u00dfe", "binary": {"base64": "/wD+"}, "empty": "", "json": "{\"base64\": \"AA==\"}"}',X'000102030405060708090A0B0C0D0E0F101112131415161718191A1B1C1D1E1F202122232425262728292A2B2C2D2E2F303132333435363738393A3B3C3D3E3F404142434445464748494A4B4C4D4E4F505152535455565758595A5B5C5D5E5F606162636465666768696A6B6C6D6E6F707172737475767778797A7B7C7D7E7F808182838485868788898A8B8C8D8E8F909192939495969798999A9B9C9D9E9FA0A1A2A3A4A5A6A7A8A9AAABACADAEAFB0B1B2B3B4B5B6B7B8B9BABBBCBDBEBFC0C1C2C3C4C5C6C7C8C9CACBCCCDCECFD0D1D2D3D4D5D6D7D8D9DADBDCDDDEDFE0E1E2E3E4E5E6E7E8E9EAEBECEDEEEFF0F1F2F3F4F5F6F7F8F9FAFBFCFDFEFF');
INSERT INTO "jobs" VALUES(5,7258118400.0,1,NULL,NULL,NULL,NULL,X'6E6F7420647565');
INSERT INTO "jobs" VALUES(6,1.57783680650399780274e+09,1,NULL,NULL,NULL,NULL,X'696E736572746564');
CREATE TABLE outbox (
    -- it travels with the message; no id is given twice
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    -- what the record is for, as it is registered
    name TEXT NOT NULL,
    -- when it was recorded, or sent again, Unix seconds; the default is now
    sent_at REAL NOT NULL DEFAULT (julianday('now') * 86400.0 - 210866760000.0),
    -- NULL: not processed; else since when, Unix seconds
    processed_at REAL,
    -- the delivery's key
    partition_key TEXT,
    -- a JSON object
    headers TEXT,
    -- the message's bytes; last, so that the rest is read without it
    payload BLOB NOT NULL
);
INSERT INTO "outbox" VALUES(1,'orders',1.57783680686700439454e+09,1.57783680722818493843e+09,NULL,NULL,X'70726F636573736564');
INSERT INTO "outbox" VALUES(2,'orders',1.57783680787200927733e+09,NULL,'k','{"text": "gr\u00fc\u00dfe", "binary": {"base64": "/wD+"}, "empty": "", "json": "{\"base64\": \"AA==\"}"}',X'000102030405060708090A0B0C0D0E0F101112131415161718191A1B1C1D1E1F202122232425262728292A2B2C2D2E2F303132333435363738393A3B3C3D3E3F404142434445464748494A4B4C4D4E4F505152535455565758595A5B5C5D5E5F606162636465666768696A6B6C6D6E6F707172737475767778797A7B7C7D7E7F808182838485868788898A8B8C8D8E8F909192939495969798999A9B9C9D9E9FA0A1A2A3A4A5A6A7A8A9AAABACADAEAFB0B1B2B3B4B5B6B7B8B9BABBBCBDBEBFC0C1C2C3C4C5C6C7C8C9CACBCCCDCECFD0D1D2D3D4D5D6D7D8D9DADBDCDDDEDFE0E1E2E3E4E5E6E7E8E9EAEBECEDEEEFF0F1F2F3F4F5F6F7F8F9FAFBFCFDFEFF');
INSERT INTO "outbox" VALUES(3,'orders',1.57783680787298583982e+09,NULL,NULL,NULL,X'706C61696E');
CREATE INDEX jobs_due ON jobs (retry_after, id) WHERE processed_at IS NULL;
CREATE INDEX outbox_waiting ON outbox (id) WHERE processed_at IS NULL;
CREATE INDEX delays_due ON delays (retry_after, id);
DELETE FROM "sqlite_sequence";
INSERT INTO "sqlite_sequence" VALUES('jobs',6);
INSERT INTO "sqlite_sequence" VALUES('dead_jobs',2);
INSERT INTO "sqlite_sequence" VALUES('outbox',3);
INSERT INTO "sqlite_sequence" VALUES('delays',2);
COMMIT;
