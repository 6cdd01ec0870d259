package trypact

import (
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"
)

func statusOfCall(p *Participant[int], key, body string) int {
	timestamp := fmt.Sprint(time.Now().Unix())
	mac := hmac.New(sha256.New, []byte(key))
	mac.Write([]byte("id." + timestamp + "." + body))
	request := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(body))
	request.Header.Set("webhook-id", "id")
	request.Header.Set("webhook-timestamp", timestamp)
	request.Header.Set("webhook-signature", "v1,"+base64.StdEncoding.EncodeToString(mac.Sum(nil)))
	response := httptest.NewRecorder()
	p.ServeHTTP(response, request)
	return response.Code
}

func registeredParticipant() *Participant[int] {
	p, _ := NewParticipantWith[int](nil, "")
	p.Logger = slog.New(slog.NewTextHandler(io.Discard, nil))
	p.keys.setCallKey("north", "north's key")
	p.keys.setCallKey("south", "south's key")
	return p
}

func TestCallKeyIsValidOnlyForItsOwnParticipant(t *testing.T) {
	p := registeredParticipant()
	const call = `{"action": "north.sell", "operation": "try", "payload": null}`

	// The participant has no handler, so a call with a valid signature fails with 500.
	for key, want := range map[string]int{"north's key": 500, "south's key": 401, "": 401} {
		if got := statusOfCall(p, key, call); got != want {
			t.Errorf("%q: got %d, want %d", key, got, want)
		}
	}
}

func TestParticipantParsesNoBodyWithAWrongSignature(t *testing.T) {
	p := registeredParticipant()
	body := "{" + strings.Repeat(`"key": 0, `, 10_000) + `"payload": null}`

	allocations := testing.AllocsPerRun(1, func() { statusOfCall(p, "wrong", body) })

	if allocations > 1000 {
		t.Errorf("%v allocations", allocations)
	}
}

func TestSecretMayBeSavedByAnyEditor(t *testing.T) {
	for _, secret := range []string{"whsec_a2V5", "\ufeffwhsec_a2V5\r\n", string(utf16Of("whsec_a2V5\n")), "\ufeffkey"} {
		if key, err := decodeSecret(secret); !bytes.Equal(key, []byte("key")) {
			t.Errorf("%q: %q, %v", secret, key, err)
		}
	}
}
