"""Debian hosts in QEMU, and the steps that scripts/campaigns/real-hosts runs on them."""
