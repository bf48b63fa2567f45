version: 2
updates:
  # If CI rejects the new lock file, run node scripts/complete-lock.ts on the branch.
  - package-ecosystem: npm
    directories: [/, /docs]
    schedule: { interval: weekly }
    # A malicious release is usually withdrawn within days. Security updates do not wait.
    cooldown: { default-days: 7 }
    groups:
      # The packages of each of these groups must have matching versions.
      temporal: { patterns: ["@temporalio/*"] }
      opentelemetry: { patterns: ["@opentelemetry/*"] }
      node: { patterns: ["node-linux-*"] }
      other: { patterns: ["*"], update-types: [minor, patch] }
  - package-ecosystem: github-actions
    directory: /
    schedule: { interval: weekly }
    cooldown: { default-days: 7 }
  - package-ecosystem: docker
    directory: /
    schedule: { interval: weekly }
