# Updates the commits to which the workflows pin their actions.
version: 2
updates:
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    cooldown:
      default-days: 7  # leaves time for a faulty release to be withdrawn
    groups:
      actions:
        patterns: ["*"]
    commit-message:
      prefix: ci
