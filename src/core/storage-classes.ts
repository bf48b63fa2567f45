/**
 * S3 storage classes, and the plan for moving old recovery points between them. `STORAGE_CLASSES` lists the possible targets, most
 * expensive first.
 */
export const STORAGE_CLASSES = ['STANDARD_IA', 'ONEZONE_IA', 'GLACIER_IR', 'GLACIER', 'DEEP_ARCHIVE'] as const
export type StorageClass = (typeof STORAGE_CLASSES)[number]

/** Storage classes whose objects must be retrieved, which can take hours, before they can be read. */
const ARCHIVE_CLASSES: readonly (string | undefined)[] = ['GLACIER', 'DEEP_ARCHIVE']
/** True for GLACIER and DEEP_ARCHIVE, whose objects must be retrieved before they can be read. */
export const isArchiveClass = (storageClass: string | undefined): boolean => ARCHIVE_CLASSES.includes(storageClass)
