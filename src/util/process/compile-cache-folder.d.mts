/** Returns the directory for Node's compile cache, or undefined if NODE_COMPILE_CACHE already names a directory. */
export function findCompileCacheFolder(env: NodeJS.ProcessEnv): string | undefined
