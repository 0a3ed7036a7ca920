//go:build tools

// Package cometbft pins the CometBFT programs that the consensus benchmark builds.
package cometbft

import (
	_ "github.com/cometbft/cometbft/cmd/cometbft"
	_ "github.com/cometbft/cometbft/test/loadtime/cmd/load"
)
