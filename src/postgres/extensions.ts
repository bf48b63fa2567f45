/** Lists what Holdfast knows about PostgreSQL extensions. Supporting another extension takes one entry in `EXTENSIONS`. */

/** What a restore and a verification must do for one extension. */
export interface ExtensionSupport {
  /** The library that must be in `shared_preload_libraries` before the extension can be created. */
  preload?: string
  /** Returns the server settings that a scratch instance needs in order to load `database`. They must not start background jobs. */
  scratchSettings?: (database: string) => Record<string, string>
}

/** The supported extensions, by their name in `pg_extension`. */
export const EXTENSIONS: Readonly<Record<string, ExtensionSupport>> = {
  pg_cron: { preload: 'pg_cron', scratchSettings: (database) => ({ 'cron.database_name': database }) },
  pg_stat_statements: { preload: 'pg_stat_statements' },
  pgaudit: { preload: 'pgaudit' },
  timescaledb: { preload: 'timescaledb' },
}
