/** A sample source: a SQLite database in WAL mode. */
import { readdir } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../src/util/process/run.ts'
import type { OpenSample } from './sample.ts'

/** Runs SQL or dot-commands on the database at `path`, creating it if necessary, and returns the trimmed output. */
export async function querySqlite(path: string, ...commands: string[]): Promise<string> {
  const args = ['-batch', '-bail', '-init', '/dev/null', path, '.timeout 60000', ...commands]
  return (await run({ program: 'sqlite3', args })).stdout.trim()
}

const SCHEMA = `PRAGMA journal_mode = WAL;
  CREATE TABLE IF NOT EXISTS notes (id INTEGER PRIMARY KEY, title TEXT NOT NULL, revision INTEGER NOT NULL DEFAULT 1);
  CREATE INDEX IF NOT EXISTS notes_by_title ON notes (title);`

/** Creates the sample database `notes.db` in `dir`, with one table of 200 rows. */
export const openSqlite: OpenSample = async (dir) => {
  const path = join(dir, 'notes.db')
  await querySqlite(path, SCHEMA, "INSERT INTO notes (title) SELECT 'note ' || value FROM generate_series(1, 200)")
  return {
    driver: 'sqlite',
    config: {
      driver: 'sqlite',
      path,
      verify: { checks: [{ name: 'has notes', sql: 'SELECT count(*) > 0 FROM notes', expect: 1 }] },
    },
    env: {},
    contents: () => querySqlite(path, '.dump'),
    async change() {
      await querySqlite(
        path,
        SCHEMA,
        "UPDATE notes SET revision = revision + 1; INSERT INTO notes (title) VALUES ('added')",
      )
    },
    async destroy() {
      await querySqlite(path, 'DROP TABLE IF EXISTS notes')
    },
    // A restore in place deliberately keeps the previous database as `notes.db.before-restore-*`, so that file is not a
    // leftover.
    leftovers: async () => (await readdir(dir)).filter((name) => !/^notes\.db($|\.before-restore-)/.test(name)),
    close: async () => {},
  }
}
