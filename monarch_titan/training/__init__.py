"""The trainer of one rank: quorum, outer steps, healing, data positions, checkpoints and callbacks."""
