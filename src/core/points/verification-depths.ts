/**
 * The depths of a verification. Kept apart from the schemas of records, which every workflow run would otherwise have
 * to build.
 */

/**
 * Verification depths, from cheapest to most thorough: list the objects, read them, restore them, and compare the
 * restored data in full.
 */
export const VERIFICATION_DEPTHS = ['list', 'read', 'restore', 'full'] as const
export type VerificationDepth = (typeof VERIFICATION_DEPTHS)[number]
/** True if a verification of this depth restores the recovery point. */
export const isRestoreDepth = (depth: string): boolean => depth === 'restore' || depth === 'full'
