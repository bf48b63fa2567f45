/** Returns the Node flags in the shebang line of the script at this path, or an empty list. */
export function readNodeFlags(script: string): string[]
