// Command signed runs a CometBFT node whose kvstore verifies one Ed25519 signature for each transaction.
//
// The load tool does not sign its transactions, so the node verifies a fixed message of the same length instead,
// which it signs at startup.
package main

import (
	"context"
	"crypto/ed25519"
	"os"

	"github.com/cometbft/cometbft/abci/example/kvstore"
	abci "github.com/cometbft/cometbft/abci/types"
	"github.com/cometbft/cometbft/cmd/cometbft/commands"
	"github.com/cometbft/cometbft/config"
	"github.com/cometbft/cometbft/crypto"
	"github.com/cometbft/cometbft/libs/cli"
	"github.com/cometbft/cometbft/libs/log"
	"github.com/cometbft/cometbft/node"
	"github.com/cometbft/cometbft/p2p"
	"github.com/cometbft/cometbft/privval"
	"github.com/cometbft/cometbft/proxy"
)

const messageBytes = 250

type application struct {
	*kvstore.Application
	key                ed25519.PublicKey
	message, signature []byte
}

// CheckTx runs once per transaction at each validator, so transactions in a block are not verified again.
func (app *application) CheckTx(ctx context.Context, request *abci.CheckTxRequest) (*abci.CheckTxResponse, error) {
	if !ed25519.Verify(app.key, app.message, app.signature) {
		return &abci.CheckTxResponse{Code: kvstore.CodeTypeInvalidTxFormat}, nil
	}
	return app.Application.CheckTx(ctx, request)
}

func newApplication() (*application, error) {
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		return nil, err
	}
	message := make([]byte, messageBytes)
	signature := ed25519.Sign(private, message)
	return &application{kvstore.NewInMemoryApplication(), public, message, signature}, nil
}

func newNode(
	settings *config.Config, logger log.Logger, _ node.CliParams, newKey func() (crypto.PrivKey, error),
) (*node.Node, error) {
	app, err := newApplication()
	if err != nil {
		return nil, err
	}
	nodeKey, err := p2p.LoadOrGenNodeKey(settings.NodeKeyFile())
	if err != nil {
		return nil, err
	}
	validator, err := privval.LoadOrGenFilePV(settings.PrivValidatorKeyFile(), settings.PrivValidatorStateFile(), newKey)
	if err != nil {
		return nil, err
	}
	return node.NewNode(
		context.Background(), settings, validator, nodeKey, proxy.NewLocalClientCreator(app),
		node.DefaultGenesisDocProviderFunc(settings), config.DefaultDBProvider,
		node.DefaultMetricsProvider(settings.Instrumentation), logger,
	)
}

func main() {
	commands.RootCmd.AddCommand(commands.NewRunNodeCmd(newNode))
	if err := cli.PrepareBaseCmd(commands.RootCmd, "CMT", "").Execute(); err != nil {
		os.Exit(1)
	}
}
