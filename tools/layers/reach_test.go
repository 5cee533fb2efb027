package layers

import (
	"go/ast"
	"go/token"
	"go/types"
	"regexp"
	"testing"
)

// A protocol gets only a broker.Caller, whose methods check permissions. The coordinator is given the node when it
// starts.
func TestNoLayerReachesThroughTheBroker(t *testing.T) {
	wholeBroker := regexp.MustCompile(`^broker\.Broker$`)
	forbidden := map[string]*regexp.Regexp{
		"kafka": wholeBroker, "native": wholeBroker, "web": wholeBroker,
		"coordinator": regexp.MustCompile(`\b(b|broker)\.(Options|Node|Log|Catalog|Cluster|Users)$`),
	}
	for layer, pattern := range forbidden {
		eachFile(t, "server/internal/"+layer, func(_ string, f *ast.File, at func(ast.Node) token.Position) {
			for n := range ast.Preorder(f) {
				if s, ok := n.(*ast.SelectorExpr); ok && pattern.MatchString(types.ExprString(s)) {
					t.Errorf("%s: must not use %s", at(s), types.ExprString(s))
				}
			}
		})
	}
}
