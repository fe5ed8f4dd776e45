// A release that passes every check, since it hands commands to the real PROGRAM, but whose server exits and whose node hangs.
#include <string.h>
#include <unistd.h>

int main(int count, char **arguments) {
    if (count > 1 && strcmp(arguments[1], "server") == 0) return 3;
    if (count > 1 && strcmp(arguments[1], "node") == 0) return pause();
    return execv(PROGRAM, arguments);
}
