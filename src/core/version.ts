/** The Holdfast version, which is written into manifests. A test checks that it matches package.json. */
export const VERSION = '1.0.0'
