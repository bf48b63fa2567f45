/** The Holdfast version, which is written into manifests. A test checks that it matches package.json. */
export const VERSION = '0.1.0'
