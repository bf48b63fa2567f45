/** Names of the database, bucket and pgBackRest stanza that the benchmarks create. */
export const DATABASE = 'bench'
export const BUCKET = 'backups'
export const STANZA = 'bench'
