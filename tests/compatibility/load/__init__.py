"""Light clients of each protocol, which run while rolling-upgrade restarts the nodes."""
