// Prints each argument as a line of UTF-8, and exits with the code 7.
#include <stdio.h>
#include <windows.h>

int main(void) {
    int count;
    WCHAR **arguments = CommandLineToArgvW(GetCommandLineW(), &count);
    for (int index = 1; index < count; index++) {
        char line[8192];
        if (!WideCharToMultiByte(CP_UTF8, 0, arguments[index], -1, line, sizeof line, NULL, NULL)) return 1;
        puts(line);
    }
    return 7;
}
