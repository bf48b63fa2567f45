/** The default port of the web server. */
export const DEFAULT_WEB_PORT = 8600
