/** DNS, stanza and database names that the quickstart uses. */
export const ZONE = 'quickstart.test'
export const RECORD = `db.${ZONE}`
export const STANZA = 'shop'
export const DATABASE = 'shop'
