/** The default port of the web server. */
export const PAGE_PORT = 8600
