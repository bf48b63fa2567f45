/** DNS, stanza and database names that the quickstart uses. */
export const ZONE = 'quickstart.test'
export const RECORD = `db.${ZONE}`
export const TTL_SECONDS = 1
/** Holdfast's own role. Clients log in as `postgres`, so that a site can reject them and still admit Holdfast. */
export const FAILOVER_USER = 'holdfast_failover'
export const STANZA = 'shop'
export const DATABASE = 'shop'
