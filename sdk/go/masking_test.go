package trypact

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"testing"
)

func TestMaskedErrorHasNoSecretOfItsBatchAndKeepsItsType(t *testing.T) {
	batch := make([]incomingCall, 2)
	batch[0].secrets = &secrets{[][]byte{[]byte(`{"Card": {"number": 4111000011110001, "month": 1}}`)}}
	batch[1].secrets = &secrets{[][]byte{[]byte(`{"cvv": "737", "cents": 500}`)}}
	cause := &fs.PathError{Op: "open", Path: "4111000011...", Err: fs.ErrNotExist}

	logged := secretsOf(batch).masked(fmt.Errorf("1 bill of 500 with 737: %w", cause))

	want := "1 bill of 500 with ***: open ***...: file does not exist (fs.PathError)"
	if logged.Error() != want || errors.Unwrap(logged) != nil {
		t.Errorf("got %q, which wraps %v", logged, errors.Unwrap(logged))
	}
	if !errors.Is(logged, fs.ErrNotExist) || !hasType[*fs.PathError](logged) {
		t.Error("the error has lost its type")
	}
	if harmless := errors.New("sold out"); secretsOf(batch).masked(harmless) != harmless {
		t.Error("an error without a secret is replaced")
	}
}

func TestSecretKeysAreSplitAsInTheOtherLibraries(t *testing.T) {
	var lists []struct{ Keys, Typed []string }
	file, err := os.ReadFile("../../tests/sdk/languages/redact_keys.json")
	if err = errors.Join(err, json.Unmarshal(file, &lists)); err != nil {
		t.Fatal(err)
	}
	for _, list := range lists {
		for _, typed := range list.Typed {
			t.Setenv("TRYPACT_REDACT_KEYS", typed)
			if got := secretKeys(); !slices.Equal(got, list.Keys) {
				t.Errorf("%q has the keys %q, want %q", typed, got, list.Keys)
			}
		}
	}
}
