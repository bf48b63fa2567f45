/**
 * A vitest setup file that makes property tests reproducible. Set HOLDFAST_TEST_SEED to an integer to explore other
 * inputs.
 */
import fc from 'fast-check'

fc.configureGlobal({ seed: Number(process.env['HOLDFAST_TEST_SEED'] ?? 1) })
